"""Converts the states in checkpoints that `tb.Node` saved with version 0.2."""

from __future__ import annotations

from teleport_bench.algorithms import State
from teleport_bench.distributed.collectives import mean_over
from teleport_bench.distributed.connections import Wire


def upgrade_state(algorithm: str, saved: State, wire: Wire) -> State:
    """Convert an algorithm's state from a checkpoint of version 0.2 to the current format.

    Args:
        algorithm: The name of the algorithm.
        saved: Its state in the checkpoint.
        wire: The connections of this process. All processes must make this call.

    Returns:
        The tensors that the algorithm's `step` now expects, by name.
    """
    state = dict(saved)
    x = state["x"]
    if algorithm in ("d2", "exact_diffusion"):
        state["c"] = state.pop("z") - x
    elif algorithm == "dcd":
        state["pull"] = state.pop("s") - x
    elif algorithm == "choco_sgd":
        h = state.pop("h")
        state["lead"] = x - h
        state["pull"] = state.pop("s") - h
    elif algorithm == "allreduce" and "momentum" in state and state["momentum"].shape == x.shape:
        # Each node accumulated its own gradients. The mean of these buffers is the momentum of the
        # mean gradient, which all nodes now share.
        state["momentum"] = mean_over(wire, state["momentum"], range(wire.size))
    return state
