"""Estimates of memory, and checks whether runs fit into it."""

from __future__ import annotations

import contextlib
import gc
import itertools
import math
from collections.abc import Sequence

import torch

from teleport_bench.analysis.traffic import Outline, dry_run
from teleport_bench.core.machine import free_memory
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.draws import block_bytes, drawn_ahead
from teleport_bench.spec.run import Run, RunSpec, family_of, member_of
from teleport_bench.topologies import AnyTopology, Topology
from teleport_kernels.backends.sizes import scratch_bytes

CPU = torch.device("cpu")
NEGLIGIBLE = 16 * 2**20  # bytes that are not checked: a check takes longer than a small run


class NoRoomError(MemoryError):
    """Runs need more memory than is free."""


def needed(
    runs: Sequence[Run] | Sequence[RunSpec], device: torch.device = CPU, *, compiled: bool = False
) -> int:
    """Estimate the bytes that a running fleet needs on the device. compiled: as in `Fleet`.

    The estimate counts the (rows, P) tensors of a round (see `_vectors`) and one more for metrics,
    the mean models, the momentum of all nodes if it stays there, blocks of random choices, the
    mixing matrices, and the problem's own estimate for data and activations; on CUDA also the
    scratch of the kernels and the memory of captured rounds. It omits data sets that are in memory
    already, torch with its libraries and allocators, and temporary tensors of an algorithm's own
    operations. On two cores, fleets of 0.1 to 1 GB took 0.5 to 1.4 times the estimate.
    """
    specs = [run.spec if isinstance(run, Run) else run for run in runs]
    # building every run of a sweep would take seconds: one stands for all seeds and step sizes
    families = list(map(family_of, specs))
    one_of_each = dict[object, Run | RunSpec](zip(families, runs, strict=True))
    built = {key: run.resolve() for key, run in one_of_each.items()}
    runs = [built[key] for key in families]
    spec, problem = specs[0], runs[0].problem  # the runs have these in common
    rows, members = sum(s.n_active for s in specs), list(dict.fromkeys(map(member_of, specs)))
    vectors = rows * (_vectors(runs[0]) + 1) + len(specs)
    buffers = runs[0].optimizer.vectors  # `_vectors` counts one of them, like SGD's momentum
    if spec.optimizer["name"] != "sgd":
        vectors += rows * (buffers - 1 + 2)  # two more: the direction, and a tensor to compute it
    if spec.remembers and runs[0].algorithm.momentum_buffer == "stays":
        vectors += max(1, buffers) * sum(spec.nodes for spec in specs)
    numbers = problem.drawn() * runs[0].algorithm.local_steps
    block = block_bytes(numbers, sum(m.active for m in members))
    # on the CPU the next blocks are held in parts and as a whole, besides the one in use
    ahead = math.prod(drawn_ahead(block, torch.get_num_threads()))
    ahead = min(ahead, -(-spec.rounds // BLOCK) - 1)
    copies = max(2, 1 + 2 * ahead) if device.type == "cpu" else 1
    choices = copies * block + 8 * BLOCK * rows
    matrices = _matrices([run.graphs_after_faults for run in runs], spec.rounds, copies)
    own = problem.memory(members, rows, device, compiled=compiled)
    held = 4 * vectors * problem.n_params
    if device.type == "cuda":
        held += scratch_bytes(rows, problem.n_params, torch.float32, device)
        if compiled:  # a captured round keeps its memory, and evaluations cannot use it
            held += held + own - problem.memory(members, 1, device, compiled=compiled)
    return held + choices + matrices + own


def _matrices(topologies: Sequence[AnyTopology], rounds: int, copies: int) -> int:
    """Bytes of the rounds' mixing matrices. All matrices of periodic topologies are kept; matrices
    that are drawn anew are held in as many blocks (`copies`) as other random choices."""
    rows = sum(graphs.size for graphs in topologies)
    periodic = [graphs for graphs in topologies if isinstance(graphs, Topology)]
    if len(periodic) < len(topologies):
        return copies * BLOCK * (12 * sum(g.most for g in topologies) + 8 * rows)
    rounds = min(rounds, math.lcm(*(t.period for t in periodic)))
    n_entries = sum(W.nnz * rounds // t.period for t in periodic for W in t.mixings)
    return 20 * n_entries + 24 * rows * rounds


def _vectors(run: Run) -> int:
    """Return the largest number of (rows, P) tensors that exist at a time in a round of the
    algorithm. They are counted in rounds on single numbers; the first round may differ."""
    r = Outline(run.spec.momentum, linear=True)
    with contextlib.suppress(Exception):  # the user's own algorithm may need real rows
        states = (state for _, state in dry_run(run, r))
        _began = next(itertools.islice(states, 1, None))  # a block holds its first state
        next(itertools.islice(states, 1, None))
    return len(r.places)


def free(device: torch.device) -> int:
    """Return the bytes that this process can still allocate on the device."""
    if device.type == "cuda":
        cached = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
        return int(torch.cuda.mem_get_info(device)[0]) + cached
    return free_memory()


def check(runs: Sequence[Run] | Sequence[RunSpec], device: torch.device, *, compiled: bool) -> None:
    """Raise NoRoomError if the runs do not fit. A single run cannot be split. Since its memory is
    an estimate, it is only refused if less than half of the estimate is free."""
    need = needed(runs, device, compiled=compiled) // (1 if len(runs) > 1 else 2)
    if need <= NEGLIGIBLE or need <= free(device):
        return
    gc.collect()  # earlier fleets, which refer to themselves
    if need > free(device):
        raise NoRoomError("it does not fit")


def shortage(runs: Sequence[Run], device: torch.device, *, compiled: bool) -> str:
    """Return an error message with the needed memory, the free memory and a remedy."""
    need = needed(runs, device, compiled=compiled)
    return (
        f"needs about {need / 2**20:.4g} MiB, but {free(device) / 2**20:.4g} MiB are free on "
        f"{device}; use fewer active nodes, a smaller model or a smaller batch"
    )


def is_shortage(error: Exception) -> bool:
    """Whether an error means a lack of memory, for which torch has no single type."""
    if isinstance(error, MemoryError | torch.OutOfMemoryError):
        return True
    words = ("out of memory", "can't allocate memory", "ALLOC_FAILED")
    return isinstance(error, RuntimeError) and any(word in str(error) for word in words)
