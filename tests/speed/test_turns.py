"""The benchmarks time their programs in turns, and choose a rival as they time it."""

from types import SimpleNamespace

import pytest
import torch

import teleport_bench as tb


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


@pytest.mark.parametrize(
    ("kernel", "least", "calls"), [(3e-6, 1, range(550, 700)), (1e-4, 100, [100]), (0.1, 1, [1])]
)
def test_a_sample_on_cuda_is_sized_by_time(load, monkeypatch, kernel, least, calls):
    """A call returns its seconds on the device; launching it and waiting for it take 10 us."""
    bench = load("test_kernels")
    monkeypatch.setattr(bench, "seconds", lambda call, *_: call() + 1e-5)
    monkeypatch.setattr(bench, "together", lambda call, _, n: (lambda: n * call(), True))
    timer = bench.CallTimer(lambda: kernel, torch.device("cuda"), brief=False, least=least)
    assert timer.repeat in calls
    assert timer() == pytest.approx(kernel, rel=0.01)


def test_the_targets_of_a_graph_of_rounds_exceed_the_cache_of_an_a100(load, monkeypatch):
    cases, cache = load("kernel_cases"), 40 * 2**20
    monkeypatch.setattr(cases, "second_level_bytes", lambda _: cache)
    active = torch.empty(cases.ACTIVE, 25_450)
    operands = SimpleNamespace(x=SimpleNamespace(is_cuda=True, device=None), grad=active)
    case = cases.Case("sgd_mix", "ring", (4096, 25_450), variant=cases.ROUND)
    assert cases.least_calls(case, operands) * active.nbytes > 2 * cache


def test_a_rival_that_cannot_run_is_not_called_wrong(load, monkeypatch):
    bench = load("test_kernels")
    case = bench.Case("gossip_mix", "ring", (8, 8))
    i = bench.kernel_cases.inputs(case, torch.device("cpu"))

    def raising(error):
        def call(_):
            raise error

        return lambda: call

    rivals = {
        "mm": lambda: bench.kernel_rivals.dense(i.mixing, i.x),
        "zeros": lambda: torch.zeros_like,
        "sparse": raising(NotImplementedError()),
        "compiled": raising(AssertionError()),
        "too large": raising(bench.kernel_rivals.NotApplicableError()),
    }
    monkeypatch.setitem(bench.RIVALS, "gossip_mix", lambda _: rivals)
    monkeypatch.setattr(torch.compiler, "reset", lambda: None)
    _, facts = bench.best_rival(case, i, compiles=True, brief=True)
    assert (facts["rival"], facts["failed"]) == ("mm", "zeros")
    assert facts["not_supported"] == "sparse (NotImplementedError); compiled (AssertionError)"
