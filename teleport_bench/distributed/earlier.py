"""Converts the states in checkpoints that `tb.Node` saved with version 0.2."""

from __future__ import annotations

import torch

from teleport_bench.algorithms import State


def upgrade_state(algorithm: str, saved: State) -> State:
    """Convert an algorithm's state from a checkpoint of version 0.2 to the current format.

    Args:
        algorithm: The name of the algorithm.
        saved: Its state in the checkpoint.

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
        # each node had its own momentum of SGD, and different ones would keep the models apart
        state["momentum"] = torch.zeros_like(x)
    return state
