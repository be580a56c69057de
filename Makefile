PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin

.DEFAULT_GOAL := help
.PHONY: help bench paper test quick extended slow lint style types report-check kernels rounds gpu gpu-rehearsal docs dist clean

help: ## list these commands
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /\1\t/' | expand -t 14

bench: $(VENV)/run.stamp ## run the demo suite on the CPU: a table, figures and a page under out/demo
	$(BIN)/teleport-bench run demo --device cpu --out out

paper: $(VENV)/run.stamp ## every table and figure of the paper, at a small scale
	$(BIN)/teleport-bench run paper --scale small --device cpu --out out

test: style ## lint, types and the quick tests: what CI runs first
	@$(MAKE) --no-print-directory --jobs=2 types quick

extended: ## tests of other backends, installations, terminals and pages: a few minutes
slow: ## tests that take minutes each

# processes that tests start load the bytecode that the first one has compiled
quick extended slow: export PYTHONDONTWRITEBYTECODE =
# a test that hangs for 10 minutes (or LIMIT seconds) fails by name, and the others go on
quick extended slow: $(VENV)/test.stamp
	$(BIN)/pytest -n 2 --dist worksteal -q -o faulthandler_timeout=$(or $(LIMIT),600) \
	  -o faulthandler_exit_on_timeout=true $(SELECT)

extended: SELECT = -m 'extended and not slow'
slow: SELECT = -m slow --hypothesis-profile=default
slow: LIMIT = 7200

lint: style types ## style and types

style: $(VENV)/test.stamp
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(VENV)/test.stamp
	$(BIN)/mypy

report-check: $(VENV)/run.stamp ## rebuild the committed tables and figures and compare byte for byte
	$(BIN)/teleport-bench report demo --check
	$(BIN)/teleport-bench report paper --check

kernels: $(VENV)/test.stamp ## time the mixing kernels next to plain copies: results/kernels/MACHINE
	$(BIN)/teleport-bench kernels

rounds: $(VENV)/test.stamp ## time whole rounds next to a loop over modules: results/rounds/MACHINE
	$(BIN)/teleport-bench rounds

gpu: ## on a CUDA device: tests and benchmarks with PYTHON's packages (OUT=out/gpu); run it twice, four minutes each
	-$(PYTHON) kernels/hatch_build.py
	$(PYTHON) suites/gpu.py $(or $(OUT),out/gpu)

gpu-rehearsal: ## the kernel tests of `make gpu`, small and without a device
	$(PYTHON) suites/gpu.py $(or $(OUT),out/gpu-rehearsal) --rehearse

docs: $(VENV)/docs.stamp ## build the site in out/site; fails for broken links
	$(BIN)/python docs/build.py

dist: $(VENV)/test.stamp ## wheels and source distributions of both packages, in dist/
	rm -rf dist
	for project in . kernels; do (cd $$project && $(CURDIR)/$(BIN)/python -m hatchling build -d $(CURDIR)/dist) || exit 1; done

clean: ## remove the environment and all built files, except results/
	rm -rf $(VENV) out dist build .pytest_cache .mypy_cache .ruff_cache .hypothesis .benchmarks
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Each stamp is made once, and again when the dependencies or the C++ change, which the installation
# compiles: a second call installs nothing.
$(VENV)/bin/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
	  { echo "Python 3.11 or newer is needed, got: $$($(PYTHON) -V 2>&1); try make PYTHON=python3.11"; exit 2; }
	@echo "Installing PyTorch and what else is needed into $(VENV), once: 1.6 GB, or more than 5 GB with"
	@echo "PyTorch for CUDA, which pip takes on Linux. It takes about four minutes with pip, less with uv."
	@$(PYTHON) -m venv $(VENV) || { rm -rf $(VENV); \
	  echo "no virtual environment could be made: on Debian and Ubuntu, apt install python3-venv"; exit 2; }

STAMPS := $(VENV)/run.stamp $(VENV)/test.stamp $(VENV)/docs.stamp
$(STAMPS): $(VENV)/%.stamp: pyproject.toml constraints.txt $(wildcard */*/csrc/*) | $(VENV)/bin/python
	@$(INSTALL) '.$(if $(filter-out run,$*),[$*])'
	@touch $@ $(VENV)/run.stamp # each has what runs need

# uv, where there is one, takes seconds, and the build of torch that fits the machine. Both compile
# modules: where Python may not write (PYTHONDONTWRITEBYTECODE) each process would do so again.
define INSTALL
install() { \
  uv pip install --quiet --compile-bytecode --torch-backend=auto --python $(BIN)/python -c constraints.txt -e "$$1" 2>/dev/null || \
  $(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt -e "$$1"; \
}; install
endef
