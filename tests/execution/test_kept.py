"""Kept models: one copy of the frozen parameters, in memory and on disk, with every executor."""

import gc
import pickle
from pathlib import Path

import pytest
import torch
from torch import nn

import teleport_bench as tb
from teleport_bench.core.registry import clear_component_caches

INPUTS = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
DATA = INPUTS, (INPUTS[:, 0] > 0).long()

SUITE = """
title = "Kept"
run = { nodes = 3, rounds = 4, problem = { name = "quadratic", dim = 3 } }
tune = { lr = [0.1, 0.2], seeds = [100], extend = 0, metric = "objective_gap" }
method = [{ algorithm = "dsgd" }, { algorithm = "teleportation", active = 2 }]
"""


def on_frozen_base():
    return nn.Sequential(
        nn.Linear(4, 50).requires_grad_(False), nn.BatchNorm1d(50), nn.Linear(50, 2)
    )


@pytest.fixture(scope="module")
def problem():
    return tb.from_module(on_frozen_base, DATA, DATA, batch_size=8, metrics="loss")


@pytest.fixture(scope="module")
def records(problem):
    settings = {"algorithm": "dsgd", "nodes": 4, "problem": problem, "rounds": 3}
    return tb.run_fleet([tb.RunSpec(lr=lr, **settings) for lr in (0.3, 0.1)], "cpu", keep="rows")


def loss_of(state):
    module = on_frozen_base().eval()
    module.load_state_dict(state)
    return nn.functional.cross_entropy(module(INPUTS), DATA[1]).item()


def test_all_models_are_complete_and_share_their_frozen_parameters(records):
    states = [state for record in records for state in record.models]
    assert len({state["0.weight"].data_ptr() for state in states}) == 1
    for record in records:
        mean, *rows = map(loss_of, record.models)
        assert mean == pytest.approx(record.final("test_loss"), rel=1e-5)
        assert sum(rows) / 4 == pytest.approx(record.final("test_loss_rows"), rel=1e-5)


def test_each_file_loads_strictly_by_itself(records, tmp_path):
    paths = tb.save_models(records[0], tmp_path)
    assert set(tmp_path.iterdir()) == set(paths)
    for path, state in zip(paths, records[0].models, strict=True):
        on_frozen_base().load_state_dict(torch.load(path))
        assert loss_of(torch.load(path)) == loss_of(tb.load_state_dict(path)) == loss_of(state)


def test_models_can_be_saved_after_their_problem_has_gone_out_of_scope(tmp_path):
    def train():
        inputs = torch.zeros(10_000, 4)
        data = inputs, torch.arange(len(inputs)) % 2
        problem = tb.from_module(on_frozen_base, data, data)
        spec = tb.RunSpec(algorithm="dsgd", nodes=2, problem=problem, lr=0.1, rounds=1)
        return tb.run(spec, "cpu", keep="mean"), inputs.nbytes

    record, data_bytes = train()
    clear_component_caches()  # as after any edit, or after runs on other problems
    gc.collect()
    (path,) = tb.save_models(record, tmp_path)
    torch.testing.assert_close(torch.load(path), record.state_dict())
    assert len(pickle.dumps(record)) < data_bytes


@pytest.mark.parametrize("share", [False, True])
def test_a_suite_only_shares_frozen_parameters_on_request(share, problem, tmp_path):
    run = {"nodes": 4, "rounds": 3, "lr": 0.3, "problem": problem}
    source = {"title": "Kept", "run": run, "method": [{"algorithm": "dsgd"}]}
    suite = tb.Suite.from_source("kept", source)
    results = tb.run_suite(suite, tmp_path, device="cpu", keep="mean", share_frozen=share)
    path = tmp_path / "kept" / "models" / f"{results.runs.index[0]}.pt"
    assert ("0.weight" not in torch.load(path)) == share
    on_frozen_base().load_state_dict(tb.load_state_dict(path))


def test_on_request_one_file_has_the_frozen_tensors(records, tmp_path):
    paths = [
        path for record in records for path in tb.save_models(record, tmp_path, share_frozen=True)
    ]
    (frozen,) = set(tmp_path.iterdir()) - set(paths)
    assert set(torch.load(frozen)) == {"0.weight", "0.bias"}
    states = [state for record in records for state in record.models]
    for path, state in zip(paths, states, strict=True):
        missing, unexpected = on_frozen_base().load_state_dict(torch.load(path), strict=False)
        assert (missing, unexpected) == (["0.weight", "0.bias"], [])
        assert loss_of(tb.load_state_dict(path)) == loss_of(state)

    frozen.write_bytes(frozen.read_bytes()[:100])
    with pytest.raises(tb.UserError, match=f"cannot read .*{frozen.name}.*copy it next to"):
        tb.load_state_dict(paths[0])
    with pytest.raises(tb.UserError, match="is a folder"):
        tb.load_state_dict(tmp_path)


def check_models(folder: Path) -> None:
    """Compare the files of a suite with the models of its reported runs, made again."""
    results = tb.load_results(folder)
    expected = {}
    for run in results.runs.index:
        spec = tb.RunSpec.model_validate(results.records[run].spec)
        mean, *rows = tb.run(spec, "cpu", keep="rows").models
        expected |= {f"{run}.pt": mean} | {f"{run}-{i}.pt": row for i, row in enumerate(rows)}
    saved = {path.name: torch.load(path) for path in (folder / "models").iterdir()}
    assert len(saved) == (1 + 3) + (1 + 2)
    torch.testing.assert_close(saved, expected)


@pytest.mark.parametrize(
    "command",
    [
        ("run",),
        ("run", "--executor", "processes:2"),
        ("run", "--executor", "dask"),
        ("launch", "--processes", 2),
    ],
    ids=lambda command: "-".join(map(str, command)),
)
def test_every_executor_keeps_the_models_of_reported_runs(command, bench, write, tmp_path):
    if "dask" in command:
        pytest.importorskip("distributed")
    done = bench(*command, write(SUITE), "--keep", "rows", "--out", tmp_path / "out")
    assert done.code == 0, done.err
    assert "not kept" not in done.err
    check_models(tmp_path / "out" / "tiny")


def test_shards_keep_their_models_and_merge_collects_them(bench, run, write, tmp_path):
    suite = write(SUITE.replace("tune =", "# tune =").replace("rounds = 4", "rounds = 4, lr = 0.1"))
    for shard in "12":
        assert run(suite, "--shard", f"{shard}/2", "--keep", "rows", out=tmp_path / shard).code == 0
    assert bench("merge", tmp_path / "1" / "tiny", tmp_path / "2" / "tiny").code == 0
    check_models(tmp_path / "1" / "tiny")


def test_the_command_says_which_models_are_missing(run, write):
    assert run(write(SUITE), "--keep", "mean").code == 0
    assert "models of 2 runs were not kept; use --rerun" in run(write(SUITE), "--keep", "rows").err
