"""Records name the weights that a registered model loaded, and a change of them is noticed."""

import pytest
import torch
from torch import nn

import teleport_bench as tb


@pytest.fixture(params=["frozen", "trained"])  # computed by torch, and in C++
def suite(request, tmp_path):
    """A suite whose model loads a layer from base.pt."""

    @tb.MODELS.register("from_file")
    def from_file(_input_shape, n_classes, *, source: str, frozen: bool):
        base = nn.Linear(64, 4).requires_grad_(not frozen)
        base.load_state_dict(torch.load(source))
        return nn.Sequential(nn.Flatten(), base, nn.Linear(4, n_classes))

    source, frozen = str(tmp_path / "base.pt"), request.param == "frozen"
    model = {"name": "from_file", "source": source, "frozen": frozen}
    problem = {"name": "classification", "data": "digits", "model": model}
    run = {"nodes": 2, "rounds": 1, "lr": 0.5, "problem": problem}
    return tb.Suite.from_source("s", {"title": "S", "run": run, "method": [{"algorithm": "dsgd"}]})


def save(folder, value):
    torch.save({"weight": torch.full((4, 64), value), "bias": torch.ones(4)}, folder / "base.pt")


def test_a_run_uses_and_records_the_present_weights(suite, tmp_path):
    records = []
    for value in (0.1, 0.0, 0.1):
        save(tmp_path, value)
        records.append(tb.run(next(iter(suite.planned())).spec))
    first, changed, again = records
    assert first.made.code["weights"] == again.made.code["weights"] != changed.made.code["weights"]
    assert first.curves == again.curves != changed.curves


def test_a_suite_repeats_the_runs_of_other_weights(suite, tmp_path, capsys):
    def run():
        runs = tb.run_suite(suite, tmp_path, progress=False).runs
        return runs["objective"].item(), "a change of the weights" in capsys.readouterr().err

    save(tmp_path, 0.1)
    first, _ = run()
    assert run() == (first, False)
    save(tmp_path, 0.0)
    changed, is_said = run()
    assert is_said
    assert changed != first
    assert run() == (changed, False)
