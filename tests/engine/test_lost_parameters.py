"""A run ends soon after its parameters stop being finite, even if no evaluation is near."""

import pytest
import torch

import teleport_bench as tb
from teleport_bench.engine.fleet import Fleet
from teleport_bench.engine.recorder import Recorder

TRIAL = {"nodes": 4, "problem": {"name": "quadratic", "dim": 3}, "rounds": 640, "eval_every": 640}
METHODS = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 2}]


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method["algorithm"])
@pytest.mark.parametrize("compiled", [False, True])
def test_no_round_is_computed_after_the_block_in_which_a_trial_diverged(method, compiled):
    fleet = Fleet([tb.RunSpec(**TRIAL, **method, lr=1000)], compiled=compiled)
    (outcome,) = fleet.advance()
    assert fleet.made == outcome.diverged_at == 64
    assert outcome.curves["rounds"] == [0]


def test_only_the_round_of_divergence_changes_and_it_is_the_same_in_any_fleet(monkeypatch):
    specs = [
        tb.RunSpec(**TRIAL, **method, lr=lr) for method in METHODS for lr in (0.01, 3, 5, 1000)
    ]
    together = tb.run_fleet(specs)
    assert [each.diverged_at for each in together] == [tb.run(spec).diverged_at for spec in specs]
    assert len({each.diverged_at for each in together}) > 2
    monkeypatch.setattr(Recorder, "check_parameters", lambda *_: None)
    for early, late in zip(together, tb.run_fleet(specs), strict=True):
        assert (early.id, early.status, early.curves) == (late.id, late.status, late.curves)
        assert late.diverged_at in (None, 640)


def test_a_run_goes_on_while_one_of_its_models_is_finite():
    fleet = Fleet([tb.RunSpec(**TRIAL, algorithm="dsgd", lr=lr) for lr in (0.1, 0.2)])
    x = fleet.start()["x"]
    fleet.evaluate(0, x, lambda _: None)
    x[1:, 1] = torch.tensor([torch.nan, torch.inf, -torch.inf]).repeat(3)[:7]
    fleet.recorder.check_parameters(64, x)
    assert fleet.recorder.ended.tolist() == [False, True]
