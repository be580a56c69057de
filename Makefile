# `make NAME` is `python make.py NAME`, which has the commands. SELECT: more arguments for one.
PYTHON ?= python3
COMMANDS := bench paper test quick extended slow platforms lint style types report-check kernels rounds docs dist clean

.DEFAULT_GOAL := help
.PHONY: help gpu $(COMMANDS)
.NOTPARALLEL: # the commands share .venv

help:
	@$(PYTHON) make.py
	@echo
	@echo "make gpu      on a CUDA device: tests and benchmarks with PYTHON's packages (OUT=out/gpu; LIMIT=seconds, to resume later)"

$(COMMANDS):
	@$(PYTHON) make.py $@ $(SELECT)

gpu:
	-$(PYTHON) kernels/hatch_build.py
	$(PYTHON) suites/bench/gpu.py $(or $(OUT),out/gpu) $(if $(LIMIT),--seconds $(LIMIT))
