"""Fleets that do not fit into memory run by halves; the error for a run that does not fit has the
needed memory."""

from __future__ import annotations

import itertools
import multiprocessing
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from forked import call_in_a_process
from systems import needs_linux

from teleport_bench import RunSpec
from teleport_bench.algorithms import State
from teleport_bench.algorithms.dsgd import DSGD
from teleport_bench.engine.fleet import Fleet, Tick
from teleport_bench.engine.round import TorchEngine
from teleport_bench.execution import fleets, memory
from teleport_bench.execution.fleets import execute_fleet
from teleport_bench.record import Record
from teleport_kernels.backends import sizes

CPU = torch.device("cpu")


def specs_of(runs: int, **changes: object) -> list[RunSpec]:
    shared = {"algorithm": "dsgd", "nodes": 4, "lr": 0.1, "rounds": 100, "topology": "ring"}
    quadratic = {"name": "quadratic", "dim": 5, "family": "curvature"}
    return [
        RunSpec.model_validate(shared | {"problem": quadratic, "seed": s} | changes)
        for s in range(runs)
    ]


def out_of_memory() -> list[Exception]:
    return [
        MemoryError("no memory"),
        torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 MiB"),
        RuntimeError("CUDA error: out of memory"),
        RuntimeError("CUDNN_STATUS_ALLOC_FAILED"),
        allocation(),
    ]


def allocation() -> Exception:
    """Return the error that torch raises on this machine."""
    try:
        torch.empty(2**60)
    except Exception as error:
        return error
    raise AssertionError("an exbibyte fits")


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> Callable[[int, Exception], list[int]]:
    """Simulate a device with room for some runs, and return the sizes of the fleets that were
    tried."""
    tried: list[int] = []

    def small(most: int, error: Exception) -> list[int]:
        class Small(Fleet):
            def start(self) -> State:
                tried.append(len(self.runs))
                if len(self.runs) > most:
                    raise error
                return super().start()

        monkeypatch.setattr(fleets, "Fleet", Small)
        return tried

    return small


def results(records: list[Record]) -> list[dict[str, object]]:
    return [record.result() for record in records]


def test_all_errors_for_lack_of_memory_are_recognized() -> None:
    assert [error for error in out_of_memory() if not memory.is_shortage(error)] == []


def test_a_fleet_that_does_not_fit_runs_by_halves(small: Callable[..., list[int]]) -> None:
    specs = specs_of(7)
    expected = execute_fleet(specs, CPU, lambda _: None, False)
    tried = small(2, torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 MiB"))
    updates: list[int] = []
    found = execute_fleet(specs, CPU, lambda tick: updates.append(tick.updates), False)
    assert tried == [7, 3, 1, 2, 4, 2, 2]
    assert results(found) == results(expected)
    assert [record.made.fleet["runs"] for record in found] == [1, 2, 2, 2, 2, 2, 2]
    assert sum(updates) == sum(spec.n_active * spec.rounds for spec in specs)


def test_lost_progress_is_subtracted(monkeypatch: pytest.MonkeyPatch) -> None:
    specs, updates = specs_of(2), [0]
    advance = TorchEngine.advance

    def full(self: TorchEngine, state: State, start: int, *args: int) -> State:
        if start and self.context.stack.n_runs == 2:
            raise MemoryError
        return advance(self, state, start, *args)

    monkeypatch.setattr(TorchEngine, "advance", full)

    def on_tick(tick: Tick) -> None:
        updates.append(updates[-1] + tick.updates)

    execute_fleet(specs, CPU, on_tick, False)
    assert max(updates) == updates[-1] == 2 * 4 * 100
    assert any(after < before for before, after in itertools.pairwise(updates))


def test_other_errors_than_a_lack_of_memory_fail_the_fleet_at_once(
    small: Callable[..., list[int]],
) -> None:
    tried = small(2, RuntimeError("CUDA error: an illegal memory access was encountered"))
    found = execute_fleet(specs_of(4), CPU, lambda _: None, False)
    assert tried == [4]
    assert {record.status for record in found} == {"failed"}


def test_the_error_for_a_run_that_does_not_fit_has_needed_and_free_memory(
    small: Callable[..., list[int]],
) -> None:
    small(0, MemoryError())
    found = execute_fleet(specs_of(2), CPU, lambda _: None, False)
    for record in found:
        assert record.status == "failed"
        assert record.error is not None
        assert re.search(
            r"needs about [\d.e-]+ MiB, but [\d.e+]+ MiB are free on cpu; use fewer", record.error
        )


def test_a_fleet_that_cannot_fit_is_split_before_it_is_tried(
    small: Callable[..., list[int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    specs = specs_of(4)
    tried = small(4, MemoryError())
    monkeypatch.setattr(memory, "NEGLIGIBLE", 0)
    monkeypatch.setattr(memory, "free", lambda _: memory.needed_bytes(specs[:2]))
    assert {r.status for r in execute_fleet(specs, CPU, lambda _: None, False)} == {"finished"}
    assert tried == [2, 2]


def test_a_single_run_is_tried_if_half_of_the_estimate_fits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    need = memory.needed_bytes(specs_of(1))
    monkeypatch.setattr(memory, "NEGLIGIBLE", 0)
    monkeypatch.setattr(memory, "free", lambda _: need // 2)
    memory.check(specs_of(1), CPU, compiled=False)
    with pytest.raises(memory.NoRoomError):
        memory.check(specs_of(2), CPU, compiled=False)
    monkeypatch.setattr(memory, "free", lambda _: need // 2 - 1)
    with pytest.raises(memory.NoRoomError):
        memory.check(specs_of(1), CPU, compiled=False)


@pytest.mark.parametrize(
    ("changes", "tensors"),
    [
        ({}, 4),
        ({"momentum": 0.9}, 5),
        ({"algorithm": {"name": "local_sgd", "local_steps": 3}}, 5),
        ({"algorithm": "d2"}, 8),
        ({"algorithm": "gradient_tracking"}, 14),
    ],
)
def test_the_estimated_rows_of_a_round_equal_those_of_the_engine(
    changes: dict[str, object], tensors: int
) -> None:
    specs = specs_of(2, **changes)
    fleet = Fleet(specs, compiled=True)
    fleet.advance()
    assert specs[0].resolve().step_facts.first.n_tensors == tensors
    if fleet.engine == "compiled":
        assert fleet.final is not None
        assert fleet.round_engine.tapes
        # the state that a block begins with is held only while rounds are recorded
        held = max(len(state) for _, *state in fleet.round_engine.tapes)
        assert tensors - held <= len(fleet.round_engine.buffers) <= tensors


def test_an_algorithm_that_fails_on_estimates_is_counted_up_to_the_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def step(_: object, state: dict[str, torch.Tensor], r: Any) -> dict[str, torch.Tensor]:
        return {"x": r.mix(state["x"], r.gradient(state["x"])).view(-1, 977)}

    monkeypatch.setattr(DSGD, "step", step)
    assert specs_of(1)[0].resolve().step_facts.first.n_tensors == 3


def test_shared_random_choices_are_counted_once() -> None:
    noise = 3 * 64 * 4 * 5 * 4
    one, other = specs_of(1, lr=0.1), specs_of(1, lr=0.2)
    apart = specs_of(1, lr=0.2, seed=1)
    assert memory.needed_bytes(one + apart) - memory.needed_bytes(one + other) > noise


def test_a_gpu_holds_one_copy_of_the_choices_and_the_images() -> None:
    digits = {"name": "classification", "model": "logistic", "data": "digits"}
    specs = specs_of(1, problem=digits | {"batch_size": 1000})
    cuda = torch.device("cuda")
    assert (
        memory.needed_bytes(specs, CPU) - memory.needed_bytes(specs, cuda) > 1.8 * 64 * 4 * 1000 * 4
    )
    few = specs_of(1, problem=digits | {"batch_size": 1})
    assert memory.needed_bytes(few, cuda) > 1797 * 64


def test_a_gpu_needs_room_for_the_scratch_and_for_captured_rounds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sizes, "multiprocessors", lambda _: 132)
    specs, cuda = (
        specs_of(1, nodes=25_000, problem=CURVATURE | {"dim": 50_000}),
        torch.device("cuda"),
    )
    held = 4 * 25_000 * 50_000
    scratch = sizes.scratch_bytes(25_000, 50_000, torch.float32, cuda)
    assert scratch == 132 * 25_000 * 32 * 4
    eager, captured = (
        memory.needed_bytes(specs, cuda, compiled=graphs) for graphs in (False, True)
    )
    assert eager > 3 * held + scratch
    assert captured - eager > 3 * held, "the graphs have memory of their own"


CURVATURE = {"name": "quadratic", "family": "curvature", "dim": 40_000}
WIDE = {
    "name": "classification",
    "model": {"name": "mlp", "hidden": [512, 512]},
    "data": "digits",
}
FLEETS: dict[str, dict[str, Any]] = {
    "random choices": {"runs": 2, "nodes": 8, "rounds": 70, "problem": CURVATURE},
    "an algorithm that keeps much": {
        "runs": 1,
        "algorithm": "gradient_tracking",
        "nodes": 16,
        "problem": CURVATURE,
    },
    "Hessians": {
        "runs": 1,
        "nodes": 100,
        "problem": CURVATURE | {"family": "spectrum", "dim": 200},
    },
    "parameters": {"runs": 4, "nodes": 16, "problem": WIDE},
    "activations": {"runs": 1, "nodes": 32, "problem": WIDE | {"batch_size": 1000}},
}


def grow(fleet: dict[str, Any], compiled: bool, log: Path) -> None:
    """Run a tiny fleet first, to load everything that is loaded once, and then the fleet."""
    torch.set_num_threads(1)
    runs, problem = fleet.pop("runs"), fleet["problem"]
    tiny = {"problem": problem | {"dim": 3} if "dim" in problem else problem, "nodes": 2}
    fleet = {"rounds": 2} | fleet
    Fleet(specs_of(1, **fleet | tiny), compiled=compiled).advance()
    specs = specs_of(runs, **fleet)
    need, before = memory.needed_bytes(specs, compiled=compiled), peak()
    Fleet(specs, compiled=compiled).advance()
    log.write_text(f"{need} {peak() - before}")


def peak() -> int:
    """Return the peak in bytes; `getrusage` would include the process from which this one was
    forked."""
    (found,) = re.findall(r"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_text())
    return 1024 * int(found)


@pytest.mark.parametrize(
    ("name", "compiled"),
    [*itertools.product(FLEETS, (True, False))],
)
@needs_linux
def test_the_memory_of_a_fleet_is_between_half_and_twice_the_estimate(
    tmp_path: Path, name: str, compiled: bool
) -> None:
    log = tmp_path / "bytes"
    call_in_a_process(grow, dict(FLEETS[name]), compiled, log)
    need, grown = map(int, log.read_text().split())
    assert need > 80 * 2**20  # beyond noise
    assert need / 2 < grown < 2 * need, (need / 2**20, grown / 2**20)


def limited(log: Path) -> None:
    """Run fleets in a process that may allocate 600 MB more than it has."""
    import resource

    pages = int(Path("/proc/self/statm").read_text().split()[0])
    limit = pages * resource.getpagesize() + 600 * 10**6
    resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
    size = {"name": "quadratic", "family": "curvature", "dim": 10**5}
    small = specs_of(8, problem=size, rounds=2, nodes=2)  # 100 MiB each
    large = specs_of(1, problem=size, rounds=2, nodes=20)
    made = [execute_fleet(part, CPU, lambda _: None, False) for part in (small, large)]
    log.write_text("\n".join(r.model_dump_json() for records in made for r in records))


@needs_linux
def test_under_a_memory_limit_fleets_are_split_and_large_runs_refused(tmp_path: Path) -> None:
    log = tmp_path / "records"
    process = multiprocessing.get_context("spawn").Process(target=limited, args=(log,))
    process.start()
    process.join()
    assert process.exitcode == 0
    found = [Record.model_validate_json(line) for line in log.read_text().splitlines()]
    assert [record.status for record in found] == ["finished"] * 8 + ["failed"]
    assert all(record.made.fleet["runs"] < 8 for record in found)
    assert re.search(r"needs about [\d.]+ MiB, but [\d.]+ MiB", found[-1].error or "")


@pytest.mark.parametrize(
    ("algorithm", "active", "remedy"),
    [
        ("teleportation", 1, "use fewer nodes, a smaller"),
        ("teleportation", 4, "use fewer nodes, fewer active ones, a smaller"),
        ("dsgd", 8, "use fewer nodes, a smaller"),
    ],
)
def test_the_advice_only_names_what_can_be_lowered(
    algorithm: str, active: int, remedy: str
) -> None:
    spec = RunSpec(algorithm=algorithm, nodes=8, active=active, problem="quadratic", lr=1, rounds=1)
    assert remedy in memory.explain_shortage([spec.resolve()], memory.CPU, compiled=False)
