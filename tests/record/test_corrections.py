"""Stored results that a later correction affects open, are marked, and can be updated."""

import json
import lzma

import pytest
import torch
from earlier_rules import with_rules
from torch import nn

import teleport_bench as tb
from teleport_bench.analysis.outdated import outdated_runs
from teleport_bench.record.corrections import LATEST, faults_of
from teleport_bench.record.schema import digest_of
from teleport_bench.record.store import RECORDS_FILE, Store

SUITE = """title = "Earlier"
run = { nodes = 6, rounds = 60, lr = 0.2, problem = { name = "quadratic", dim = 3 } }
grid = { seed = [0, 1] }
table = [{ name = "gap", values = ["objective_gap"] }]
figure = [{ name = "curve", y = "objective_gap" }]
method = [
  { label = "plain", algorithm = "dsgd" },
  { label = "stopped", algorithm = "dsgd", stop = { metric = "objective_gap", value = 0.1 } },
]
[[claim]]
name = "c"
text = "It helps."
source = "assumed"
metric = "objective_gap"
better = "plain"
than = "stopped"
"""
SEARCH = """title = "Searched"
run = { nodes = 6, rounds = 10, problem = { name = "quadratic", dim = 3 } }
tune = { lr = [0.1, 0.2], seeds = [100], extend = 0, metric = "objective_gap" }
method = [{ algorithm = "teleportation", active = "search" }]
"""


def make_earlier(folder):
    """Rewrite the records as code without any numbered correction stored them."""
    with lzma.open(folder / RECORDS_FILE, "rt") as file:
        records = [json.loads(line) for line in file]
    for record in records:
        del record["made"]["code"]["corrections"]
        record["digest"] = digest_of(record)
    with lzma.open(folder / RECORDS_FILE, "wt") as file:
        file.writelines(json.dumps(record, separators=(",", ":")) + "\n" for record in records)


def marked(folder):
    """Whether each file of the report that has text says that it is outdated."""
    files = [p for p in folder.rglob("*.*") if p.suffix in (".md", ".csv", ".tex", ".svg", ".html")]
    files.append(folder / "claims.json")
    return {p.name: "outdated" in p.read_text("utf-8").lower() for p in files}


def test_affected_runs_are_marked_everywhere_until_they_are_updated(bench, tmp_path, capsys):
    (tmp_path / "s.toml").write_text(SUITE)
    command = ("run", tmp_path / "s.toml", "--out", tmp_path / "out", "--device", "cpu")
    folder = tmp_path / "out" / "s"
    assert "outdated" not in bench(*command).err.replace(str(tmp_path), "")
    make_earlier(folder)

    assert bench(*command).code == 2
    done = bench(*command, "--accept-outdated")
    assert (done.code, "4 runs, 0 of them new" in done.err) == (0, True)
    assert "Results of stopped are outdated" in done.err
    assert "(2) were made by earlier rules, by which a target could count as reached" in done.err
    assert f"--out {tmp_path / 'out'} --device cpu --update" in done.err
    assert [name for name, is_marked in marked(folder).items() if not is_marked] == []
    runs = tb.load_results(folder).runs
    assert "update=True" in capsys.readouterr().err
    assert (runs["outdated"] != "").tolist() == [False, False, True, True]

    assert "4 runs, 2 of them new" in bench(*command, "--update").err
    assert not any(marked(folder).values())
    assert "4 runs, 0 of them new" in bench(*command, "--update").err


def test_an_earlier_search_keeps_its_candidates_until_it_is_updated(bench, tmp_path):
    (tmp_path / "s.toml").write_text(SEARCH)
    earlier = with_rules(tb.Suite.load(str(tmp_path / "s.toml")), candidates="powers_of_two")
    tb.run_suite(earlier, tmp_path, device="cpu", progress=False)
    stored = json.loads((tmp_path / "s" / "suite.json").read_text())
    assert stored["rules"] == {"candidates": "powers_of_two"}

    def searched():
        return [*json.loads((tmp_path / "s" / "search.json").read_text())[0]["scores"]]

    assert bench("run", tmp_path / "s.toml", "--out", tmp_path).code == 2
    for command in (["report"], ["run", "--accept-outdated"]):
        done = bench(*command, tmp_path / "s.toml", "--out", tmp_path)
        assert "the search for k ended with a power of two" in done.err
        assert searched() == ["1", "2", "4"]
    assert "0 of them new" in done.err
    assert (
        "earlier rules" not in bench("run", tmp_path / "s.toml", "--out", tmp_path, "--update").err
    )
    assert searched() == ["1", "2", "6"]


def stored(version="0.2.1.dev1349+g87ffead42", date="2026-12-25T12:00:00+00:00", **settings):
    """The record of a short run, as code without any numbered correction stored it."""
    defaults = {"algorithm": "dsgd", "nodes": 6, "rounds": 3, "lr": 0.1, "problem": "quadratic"}
    record = tb.run(tb.RunSpec(**defaults | settings), "cpu")
    assert record.made.code["corrections"] == LATEST
    assert faults_of(record, record.id) == []
    made = record.made.model_copy(update={"code": {"version": version}, "date": date})
    return record.model_copy(update={"made": made})


@pytest.mark.parametrize(
    ("made", "affected"),
    [
        ({}, False),
        ({"version": "0.1.0"}, True),
        ({"version": "0.2.1.dev900+g1234567"}, True),
        ({"version": None}, True),
        ({"date": "2026-12-18T00:00:00+00:00"}, True),
    ],
)
def test_byzantine_runs_are_affected_if_they_are_older_than_their_correction(made, affected):
    record = stored(byzantine={"share": 0.2}, **made)
    assert bool(faults_of(record, record.id)) == affected
    honest = stored(**made)
    assert faults_of(honest, honest.id) == []


DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}
UNEVEN = DIGITS | {"partition": {"name": "by_size", "alpha": 1}}
BY_NODES = DIGITS | {"partition": {"name": "by_size", "alpha": 1, "weights": "nodes"}}
EXACT = {"name": "quadratic", "dim": 2, "sigma2": 0.0}
NORM = {"metrics": ["gradient_norm2"]}
STOP = {"metric": "objective_gap", "value": 1e9}


@pytest.mark.parametrize(
    ("settings", "fault"),
    [
        ({}, None),
        ({"stop": STOP | {"window": 2}}, "target"),
        ({"stop": STOP | {"window": 1}}, None),
        ({"algorithm": "d2"}, "rounding"),
        ({"algorithm": "allreduce"}, None),
        ({"algorithm": "allreduce", "problem": EXACT, "rounds": 200}, "rounding"),
        ({"nodes": 10_000, "problem": EXACT | {"family": "paper"}, "lr": 0.0}, "float32"),
        ({"weight_decay": 0.1}, "objective"),
        ({"weight_decay": 0.1, "problem": DIGITS}, None),
        ({"nodes": 17, "problem": DIGITS} | NORM, "objective"),
        ({"nodes": 1, "problem": DIGITS} | NORM, None),
        ({"problem": BY_NODES} | NORM, "objective"),
        ({"problem": UNEVEN} | NORM, None),
        ({"problem": UNEVEN, "algorithm": "fedavg", "active": 6}, "unequal size"),
        ({"problem": DIGITS, "algorithm": "fedavg", "active": 6}, None),
        ({"problem": DIGITS | {"name": "supervised"}}, None),
        ({"nodes": 300, "topology": "equi_static", "problem": EXACT}, "periodic"),
        ({"nodes": 300, "topology": "equi_static", "problem": EXACT, "seed": 1}, None),
    ],
)
def test_each_correction_marks_the_runs_that_it_affects_and_no_others(settings, fault):
    record = stored(**settings)
    assert [fault in text for text in faults_of(record, record.id)] == ([True] if fault else [])


def test_users_modules_and_functions_are_marked_but_not_built_in_ones():
    data = torch.eye(8), torch.arange(8) % 2
    own_module = tb.from_module(lambda: nn.Linear(8, 2), data, data)
    own_loss = tb.from_module(nn.Linear(8, 2), data, data, loss=nn.CrossEntropyLoss())
    for problem, expected in (
        (own_module, [True, True]),
        ({**own_loss, "model": "mlp"}, [False, True]),
        ({**own_module, "model": "mlp"}, [False, False]),
    ):
        record = stored(nodes=2, problem=problem)
        faults = " ".join(faults_of(record, record.id))
        assert ["bytecode" in faults, "in place" in faults] == expected


def test_a_users_loss_and_padded_sequences_are_marked():
    tokens = torch.tensor([[1, 2, 0]] * 8)
    for options in ({"loss": "next_token"}, {"loss": lambda scores, _: scores.square().mean()}):
        data = (tokens, tokens)
        record = stored(nodes=2, problem=tb.from_module(nn.Embedding(3, 3), data, data, **options))
        in_torch = record.made.model_copy(update={"engine": "torch"})  # as embeddings were then
        record = record.model_copy(update={"made": in_torch})
        faults = " ".join(faults_of(record, record.id))
        assert "over batches" in faults
        assert "activation checkpointing" in faults
        assert ("did not shift" in faults) == (options["loss"] == "next_token")


BUDGETED = """title = "Budgeted"
network = { latency = 0.5, compute = 1, %s }
run = { nodes = 4, rounds = %s, lr = 0.1, problem = { name = "quadratic", dim = 3 } }
method = [
  { label = "plain", algorithm = "dsgd" },
  { label = "local", algorithm = "local_sgd" },
  { label = "ahead", algorithm = "teleportation_ahead", active = 2 },
]
"""


@pytest.mark.parametrize(
    ("network", "rounds", "affected"),
    [
        ('form = "fused"', '"30 s"', ["ahead"]),
        ("stragglers = { share = 0.2, factor = 2 }", '"30 s"', ["local"]),
        ('form = "fused"', '"1 kB"', []),
        ('form = "simple"', '"30 s"', []),
    ],
)
def test_rounds_that_an_earlier_clock_has_planned(network, rounds, affected, tmp_path):
    (tmp_path / "s.toml").write_text(BUDGETED % (network, rounds))
    suite = tb.Suite.load(str(tmp_path / "s.toml"))
    tb.run_suite(suite, tmp_path, device="cpu", progress=False)
    make_earlier(tmp_path / "s")
    outdated = outdated_runs(suite, Store(tmp_path / "s").read())
    assert (outdated.methods if outdated else []) == affected
    tb.run_suite(suite, tmp_path, device="cpu", progress=False, update=True)
    assert outdated_runs(suite, Store(tmp_path / "s").read()) is None
