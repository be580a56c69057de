"""The validation metrics of the local models."""

import pytest

import teleport_bench as tb

PARTITION = {"name": "dirichlet", "alpha": 0.1}
PROBLEM = {"name": "classification", "model": "logistic", "data": "digits", "partition": PARTITION}
RUN = {"nodes": 6, "rounds": 5, "problem": PROBLEM}
NAMES = tuple(f"validation_accuracy_{kind}" for kind in ("rows", "worst", "local"))


def test_only_tuning_runs_evaluate_the_metric_of_tune(tmp_path):
    tune = {"lr": [1e-4, 0.5], "seeds": [100], "extend": 0, "metric": NAMES[0]}
    source = {"title": "Tuned", "run": RUN, "method": [{"algorithm": "dsgd"}], "tune": tune}
    suite = tb.Suite.from_source("tuned", source)
    assert {run.spec.metrics for run in suite.tuning} == {NAMES[:1]}
    runs = tb.run_suite(suite, tmp_path, progress=False).runs
    assert runs["lr"].tolist() == [0.5]
    assert NAMES[0] not in runs
    with pytest.raises(tb.UserError, match=r"unless \[run\] has metrics"):
        tb.Suite.from_source("tuned", source | {"table": [{"name": "t", "values": [NAMES[0]]}]})


def test_they_need_a_validation_set():
    problem = PROBLEM | {"data": {"name": "digits", "validation": 0}}
    with pytest.raises(tb.UserError, match="not a metric that can be requested"):
        tb.RunSpec(algorithm="dsgd", lr=0.5, metrics=NAMES, **RUN | {"problem": problem})
