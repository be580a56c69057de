"""The benchmarks time their programs in turns, and choose a rival as they time it."""

import importlib
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import teleport_bench as tb


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "suites" / "bench")
    return importlib.import_module


@pytest.mark.parametrize(
    ("turns", "made"), [((3,), 3), ((2, 4, 0), 2), ((2, 4, 1e6), 4), ((6, 4, 1e6), 6)]
)
def test_programs_alternate(load, turns, made):
    timing, counter = load("timing"), iter(range(100))
    samples = timing.in_turns(dict.fromkeys("ab", counter.__next__), timing.Turns(*turns))
    assert samples == {"a": [*range(0, 2 * made, 2)], "b": [*range(1, 2 * made, 2)]}


def test_a_ratio_pairs_the_times_of_one_turn(load):
    assert load("timing").Ratio.of([2, 30, 400], [1, 6, 100]) == (4, 2, 5)


@pytest.mark.parametrize("kind", ["Loop", "Vmap", "module"])
def test_the_first_round_of_a_rival_is_not_timed_since_ours_is_not(load, monkeypatch, kind):
    rivals, cpu, made = load("rivals"), torch.device("cpu"), []
    if kind == "module":
        case = load("modules").MODULES["class"]
        rival = load("module_rivals").Loop(case.spec(), case.make, cpu)
    else:
        problem = {"name": "classification", "model": "logistic", "data": "digits"}
        spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem=problem, lr=0.1, rounds=4)
        rival = getattr(rivals, kind)(spec, cpu)
    monkeypatch.setattr(rival, "round", lambda *_: made.append(2 if made else 100))
    monkeypatch.setattr(rivals, "now", lambda _: sum(made))
    assert rival.advance(4)[0] == 2
    assert len(made) == 4


def test_on_cuda_the_rival_that_is_fastest_in_a_graph_is_chosen(load, monkeypatch):
    bench = load("test_kernels")
    # a call returns its seconds on the host and on the device
    rivals = {"CSR": lambda: lambda _: (1e-5, 2e-5), "compiled": lambda: lambda _: (5e-5, 5e-6)}
    monkeypatch.setitem(bench.RIVALS, "gossip_mix", lambda _: rivals)
    monkeypatch.setattr(bench, "check", lambda *_, **__: None)
    monkeypatch.setattr(torch.compiler, "reset", lambda: None)
    monkeypatch.setattr(bench, "seconds", lambda call, *_: sum(call()))
    monkeypatch.setattr(bench, "together", lambda call, _, n: (lambda: (0, n * call()[1]), True))
    operands = SimpleNamespace(x=SimpleNamespace(device=torch.device("cuda")), out=None)
    _, facts = bench.best_rival(bench.Case("gossip_mix", "ring", (8, 8)), operands, compiles=True)
    assert (facts["rival"], facts["microseconds_tried"]) == ("compiled", "CSR: 20; compiled: 5")
