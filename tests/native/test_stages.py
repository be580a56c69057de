"""Rows that do not wait for each other: each stage runs once, in order, after its inputs."""

from __future__ import annotations

import ctypes
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from sessions import threads

from teleport_bench import RunSpec, native
from teleport_bench.algorithms import State
from teleport_bench.core import libraries
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine import draws
from teleport_bench.engine.draws import drawn_ahead
from teleport_bench.engine.fleet import Fleet
from teleport_bench.engine.native import NativeEngine
from teleport_bench.engine.round import TorchEngine
from teleport_bench.native.calls import POINTER, WORD, Call, RoundOfCalls
from teleport_kernels import build

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")


def structure(name: str, **fields: Any) -> type[ctypes.Structure]:
    return type(name, (ctypes.Structure,), {"_fields_": list(fields.items())})


STAGES = build.Library(
    Path(__file__).with_name("stages.cpp"),
    includes=(libraries.NATIVE / "stages.hpp", *build.HEADERS),
)
ROUNDS = 60
Matrices = list[NDArray[np.bool_]]


def to_the_next(n: int, step: int) -> NDArray[np.bool_]:
    """A matrix in which row i only receives from row i + step."""
    return np.roll(np.eye(n, dtype=bool), step, axis=1)


def sparse(n: int, seed: int) -> NDArray[np.bool_]:
    return np.random.default_rng(seed).random((n, n)) < 2 / n


GRAPHS = {
    "nobody": lambda n: [np.zeros((n, n), dtype=bool)],
    "everybody": lambda n: [np.ones((n, n), dtype=bool)],
    "ring": lambda n: [to_the_next(n, 1) | to_the_next(n, -1) | to_the_next(n, 0)],
    "one way": lambda n: [to_the_next(n, 1)],
    "this way and that": lambda n: [to_the_next(n, 1), to_the_next(n, -1)],
    "one after the other": lambda n: [to_the_next(n, step) for step in (1, 2, 4)],
    "from the first": lambda n: [np.eye(n, dtype=bool)[[0] * n]],
    "twice a round": lambda n: [np.eye(n, dtype=bool), to_the_next(n, 2)],
    "now and then": lambda n: [sparse(n, 0), np.zeros((n, n), dtype=bool), sparse(n, 1)],
}


def make(
    matrices: Matrices, threads: int, order: NDArray[np.int64], first: int = 0
) -> tuple[int, NDArray[np.int64], list[float]]:
    """Count stages in the wrong order and wrong reads; return them with each row's stages and the
    seconds by phase."""
    rows = len(order)
    tables = [
        (np.concatenate([[0], m.sum(1).cumsum()]), m.nonzero()[1].astype(np.int64))
        for m in matrices
    ]
    pointer = ctypes.c_void_p * len(tables)
    made, seconds = np.zeros(rows, dtype=np.int64), (ctypes.c_double * 4)()
    library = ctypes.CDLL(str(STAGES.compile(build.level())))
    library.make_stages.restype = ctypes.c_int64
    wrong = library.make_stages(
        *(ctypes.c_int64(n) for n in (threads, rows)),
        ctypes.c_void_p(order.ctypes.data),
        *(ctypes.c_int64(n) for n in (ROUNDS, first, len(tables))),
        *(pointer(*(table[i].ctypes.data for table in tables)) for i in (0, 1)),
        ctypes.c_void_p(made.ctypes.data),
        seconds,
    )
    return wrong, made, list(seconds)


@pytest.mark.parametrize("graph", GRAPHS)
def test_every_stage_runs_once_between_its_inputs_and_their_overwriting(
    graph: str,
) -> None:
    for n, rows, first in ((2, 2, 0), (2, 9, 7), (3, 40, 0), (5, 5, 7)):
        order = np.random.default_rng(rows).permutation(rows)
        wrong, made, _ = make(GRAPHS[graph](rows), n, order, first)
        assert wrong == 0
        assert (made == 3 * ROUNDS).all()


def test_the_time_is_divided_among_the_recorded_phases() -> None:
    began = time.perf_counter()
    _, _, seconds = make(GRAPHS["ring"](16), 2, np.arange(16))
    assert min(seconds[1:3]) > 0
    assert seconds[0] == seconds[3] == 0
    assert sum(seconds) <= time.perf_counter() - began


SETTINGS: dict[str, dict[str, Any]] = {
    "momentum": {"algorithm": "dsgd", "momentum": 0.9, "nesterov": True, "weight_decay": 0.01},
    "a matrix a round": {"algorithm": "dsgd", "topology": "base"},
    "exponential": {"algorithm": "dsgd", "topology": "exponential"},
    "few of many": {"algorithm": "teleportation", "nodes": 50, "active": 8},
    "two tensors": {"algorithm": "gradient_tracking"},
    "sums of rows": {"algorithm": "d2"},
    "local steps": {"algorithm": {"name": "local_sgd", "local_steps": 3}},
    "a draw a round": {"algorithm": "epidemic"},
    "losses": {"algorithm": "dsgd", "loss": 0.3},
    "rows alone": {"algorithm": "relaysgd"},
    "accumulated": {"algorithm": "nids", "accumulate": 3, "momentum": 0.5},
    "clipped": {"algorithm": "gradient_tracking", "clip": 0.5},
    "matchings": {"algorithm": "gradient_tracking", "topology": "equi_dyn"},
}
DIGITS = {"name": "classification", "model": "logistic", "data": "digits", "batch_size": 5}


def staged_as_called(n: int, spec: RunSpec) -> None:
    """Check that stages on n threads have the bits of separate calls."""
    with threads(n):
        fleet = Fleet([spec], compiled=True)
        replayed = fleet.advance()
        stepped = Fleet([spec], compiled=True, replay=False)
        assert [o.curves for o in replayed] == [o.curves for o in stepped.advance()]
    assert fleet.final is not None
    assert stepped.final is not None
    assert torch.equal(fleet.final, stepped.final)
    assert fleet.round_engine.tapes
    assert any(tape.staged for tape in fleet.round_engine.tapes.values())


@pytest.mark.parametrize(
    ("name", "n", "problem"),
    [
        *((name, 3, "quadratic") for name in SETTINGS),
        *((name, 2, DIGITS) for name in ("momentum", "local steps")),
    ],
)
def test_stages_have_the_bits_of_separate_calls(name: str, problem: Any, n: int) -> None:
    rounds = 3 * BLOCK + 9
    shared = {"nodes": 14, "problem": problem, "lr": 0.05, "rounds": rounds, "eval_every": 25}
    staged_as_called(n, RunSpec.model_validate(shared | SETTINGS[name]))


MLP = DIGITS | {"model": {"name": "mlp", "hidden": [21, 5]}, "batch_size": 37}


@pytest.mark.parametrize("n", [1, 3])
@pytest.mark.parametrize(
    "settings",
    [
        *(SETTINGS[name] for name in ("momentum", "a matrix a round", "few of many", "losses")),
        {"algorithm": "dsgd", "weight_decay": 0.01},
        {"algorithm": "dsgd", "clip": 0.5},
        {"algorithm": "teleportation", "active": 5, "momentum": 0.9, "clip": 0.5},
        {"algorithm": "dsgd", "schedule": "cosine", "away": {"share": 0.3, "spell": 4}},
    ],
)
def test_fused_stages_have_the_bits_of_separate_calls(settings: dict[str, Any], n: int) -> None:
    """One thread only has stages if they are fused."""
    shared = {"nodes": 14, "problem": MLP, "lr": 0.05, "rounds": 2 * BLOCK + 9, "eval_every": 31}
    staged_as_called(n, RunSpec.model_validate(shared | settings))


@pytest.mark.parametrize("use", ["kept", "read again"])
def test_fused_stages_skip_no_tensor_that_is_needed(
    use: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def step(_: Any, state: State, r: Any) -> State:
        x = state["x"]
        y = r.sgd_mix(x, g := r.gradient(x), None)
        return {"x": y, "before": x, "g": g} if use == "kept" else {"x": r.sgd_mix(y, g, None)}

    def advance(*arguments: Any, advance: Any = NativeEngine.advance) -> State:
        state = advance(*arguments)
        seen.append(torch.stack(list(state.values())))
        return state

    spec = RunSpec(algorithm="dsgd", nodes=6, problem=MLP, lr=0.05, rounds=150, eval_every=31)
    monkeypatch.setattr(type(spec.resolve().algorithm), "step", step)
    monkeypatch.setattr(NativeEngine, "advance", advance)
    seen: list[torch.Tensor] = []
    staged_as_called(2, spec)
    assert torch.equal(*torch.stack(seen).chunk(2))


@pytest.mark.parametrize("dim", [1, 1300])
def test_stages_work_for_rows_of_any_length(dim: int) -> None:
    problem = {"name": "quadratic", "family": "curvature", "dim": dim, "sigma2": 0}
    settings = {"nodes": 5, "problem": problem, "lr": 0.1, "momentum": 0.9, "rounds": 3 * BLOCK}
    for algorithm in ("dsgd", "relaysgd"):  # which scales rows, by a weight or by none
        staged_as_called(2, RunSpec.model_validate({"algorithm": algorithm} | settings))


def test_equal_rows_many_neighbours_and_rows_beyond_the_caches_are_mixed_in_tiles() -> None:
    shared = {"algorithm": "dsgd", "lr": 0.1, "rounds": BLOCK + 2, "eval_every": BLOCK + 2}
    long = {"name": "quadratic", "family": "curvature", "dim": 70_000, "sigma2": 0}
    dense = {"name": "erdos_renyi", "degree": 60}
    for other in (
        {"topology": "complete", "nodes": 8, "problem": "quadratic"},
        {"topology": dense, "nodes": 300, "problem": "quadratic"},
        {"topology": "ring", "nodes": 40, "problem": long},
    ):
        with threads(2):
            fleet = Fleet([RunSpec.model_validate(shared | other)], compiled=True)
            fleet.advance()
        assert fleet.round_engine.tapes
        assert not any(tape.staged for tape in fleet.round_engine.tapes.values())


def test_an_algorithm_is_called_for_a_few_rounds_and_the_others_are_replayed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked: list[int] = []
    step = TorchEngine.step

    def counted(self: TorchEngine, state: State, r: Any) -> State:
        asked.append(1)  # here and not in the algorithm, whose own counting is seen, and heeded
        return step(self, state, r)

    monkeypatch.setattr(TorchEngine, "step", counted)
    shared = {"nodes": 6, "problem": "quadratic", "lr": 0.1, "rounds": 4 * BLOCK + 1}
    for algorithm, topology, most in (
        ("dsgd", "ring", 6),
        ("gradient_tracking", "ring", 10),
        ("dsgd", "one_peer_exponential", 9),  # three graphs
    ):
        asked.clear()
        settings = {"algorithm": algorithm, "topology": topology, "eval_every": 4 * BLOCK + 1}
        Fleet([RunSpec.model_validate(shared | settings)], compiled=True).advance()
        assert 1 <= len(asked) <= most


@pytest.mark.parametrize("name", ALGORITHMS.names())
def test_built_in_algorithms_keep_nothing_between_rounds(name: str) -> None:
    """Tapes and dry runs rely on this without a check."""
    active = 2 if ALGORITHMS[name].component.partial_participation else None
    spec = RunSpec(algorithm=name, nodes=4, active=active, problem="quadratic", lr=0.1, rounds=4)
    run = spec.resolve()
    before = native.python_state(run.algorithm)
    Fleet([run], compiled=True, replay=False).advance()
    assert before
    assert native.python_state(run.algorithm) == before


def test_a_moved_call_only_moves_pointers_into_the_table() -> None:
    choices, other = torch.zeros(8, 3, dtype=torch.int64), torch.zeros(8, 3, dtype=torch.int64)
    inner = structure("Inner", first=POINTER, count=WORD)
    outer = structure("Outer", rows=inner, size=WORD, second=POINTER, none=POINTER, third=POINTER)
    size = choices.data_ptr() + 8  # looks like a pointer
    arguments = outer(
        inner(choices[2].data_ptr(), 7), size, other[2].data_ptr(), None, choices[2, 1].data_ptr()
    )
    table = [(choices.data_ptr(), choices.data_ptr() + choices.nbytes, 24)]
    call = Call(None, arguments, "mix", ())
    for rows in (3, -2):
        entries, words = RoundOfCalls([call, call], table).moved(rows)
        assert entries[0, 1] == words.ctypes.data
        moved = outer.from_address(int(entries[1, 1]))
        assert moved.rows.first == choices[2 + rows].data_ptr()
        assert moved.third == choices[2 + rows, 1].data_ptr()
        assert (moved.rows.count, moved.size, moved.second) == (7, size, other[2].data_ptr())
        assert moved.none is None
    assert arguments.rows.first == choices[2].data_ptr()


@pytest.mark.parametrize("batches", ["replacement", "shuffle"])
def test_random_choices_do_not_depend_on_thread_and_time(
    batches: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    problem = DIGITS | {"batches": batches}
    shared = {"nodes": 14, "active": 6, "problem": problem, "lr": 0.05, "eval_every": 25}
    settings = {"algorithm": "teleportation", "schedule": {"name": "cosine"}}
    found = []
    for rounds_left in (0, 9):
        spec = RunSpec.model_validate(shared | settings | {"rounds": 5 * BLOCK + rounds_left})
        for cores, drawing, at_once in ((1, 1, 1), (1, 3, 2), (64, 1, 4), (64, 3, 4), (64, 3, 1)):
            monkeypatch.setattr(native, "cores", lambda n=cores: n)
            monkeypatch.setattr(draws, "drawn_ahead", lambda *_, n=(drawing, at_once): n)
            found.append(Fleet([spec], compiled=True).advance()[0].curves)
        assert all(curves == found[0] for curves in found)
        found.clear()


def test_threads_that_draw_and_their_blocks_are_limited() -> None:
    assert drawn_ahead(2**14, 2) == (2, 4)
    assert drawn_ahead(2**17, 16) == (4, 2)
    assert drawn_ahead(2**20, 16) == (4, 1)
    assert drawn_ahead(2**27, 16) == (2, 1)
    assert drawn_ahead(2**30, 16) == (1, 1)
