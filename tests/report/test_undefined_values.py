"""A metric without a value, such as a precision of 0/0, is stored, tuned on and reported."""

import json
import lzma
import math

import torch
from torch import nn

import teleport_bench as tb
from teleport_bench.core.metrics import METRICS
from teleport_bench.problems.losses import MEASURES


def test_a_suite_with_a_metric_that_is_nan(tmp_path, monkeypatch):
    def precision(outputs, targets):
        said = outputs.argmax(1)
        return (said * targets).sum() / said.sum()

    for curve in ("test_precision", "test_precision_rows", "validation_precision"):
        monkeypatch.setitem(METRICS, curve, type(METRICS["consensus"])(curve, "higher", "{:.3f}"))
    monkeypatch.setitem(MEASURES, "precision", type(MEASURES["mae"])(precision))
    x = torch.randn(40, 2, generator=torch.Generator().manual_seed(0))
    data = (x, (x[:, 0] > 0).long())
    module = nn.Linear(2, 2, bias=False)
    nn.init.zeros_(module.weight)
    problem = tb.from_module(module, data, data, validation=data, metrics="precision")
    settings = {
        "title": "Precision",
        "run": {"nodes": 2, "rounds": 6, "problem": problem},
        "grid": {"seed": [0, 1]},
        "method": [{"algorithm": "dsgd"}, {"algorithm": "allreduce", "label": "still", "lr": 0.0}],
        "table": [{"name": "last", "values": ["test_precision"]}],
        "figure": [
            {"name": "curve", "x": "rounds", "y": "test_precision"},
            {"name": "ends", "x": "nodes", "y": "test_precision"},
        ],
    }
    settings["method"][0]["lr"] = 0.5
    tb.run_suite(tb.Suite.from_source("plain", settings), out=tmp_path)
    results = tb.load_results(tmp_path / "plain")
    assert set(results.runs["status"]) == {"finished"}
    assert results.runs["test_precision"].map(math.isnan).tolist().count(True) == 2
    line = lzma.decompress((tmp_path / "plain" / "records.jsonl.xz").read_bytes()).splitlines()[0]
    assert json.loads(line)["curves"]["test_precision"][0] is None
    assert "nan" not in tb.Record.model_validate_json(line)._repr_html_().split("<svg", 1)[1][:200]

    tune = {
        "lr": [1e-60, 0.5],
        "seeds": [100],
        "extend": 0,
        "metric": "validation_precision",
    }  # 0 in float32
    tuned = settings | {"method": [{"algorithm": "dsgd"}], "tune": tune, "figure": []}
    assert set(tb.run_suite(tb.Suite.from_source("tuned", tuned), out=tmp_path).runs["lr"]) == {0.5}
