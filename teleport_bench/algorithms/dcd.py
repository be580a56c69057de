"""DCD-PSGD."""

import torch
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.core.registry import ALGORITHMS, COMPRESSORS


@ALGORITHMS.register("dcd")
class DCD(Algorithm):
    """DCD-PSGD: nodes send the compressed change of their x, and apply the same change.

      x_i <- x_i + C(sum_j W_ij x_j - eta grad F_i(x_i) - x_i)

    So all neighbours have the exact x_i. A node keeps its pull, sum_j W_ij (x_j - x_i), and adds
    the differences of C(..) to it; W must be the same in every round. There is no error feedback:
    if C is not precise enough, the method diverges. Without compression (top_k with share = 1) it
    is D-SGD that combines first and then adapts. Source: Tang, Gan, Zhang, Zhang and Liu 2018.
    """

    label = "DCD-PSGD"
    fixed = balanced = True
    momentum = nesterov = at_nodes = lossy = False

    def __init__(
        self,
        *,
        compressor: COMPRESSORS.field() = "qsgd",  # type: ignore[valid-type]
    ) -> None:
        self.compressor = COMPRESSORS.build(compressor)

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return {"x": x, "pull": torch.zeros_like(x)}

    def step(self, state: State, r: Round) -> State:
        x, pull = state["x"], state["pull"]
        g = r.decayed(r.gradient(x), x)
        q = r.compress(r.combine((1, pull), (-r.lr, g)))
        pull = r.combine((1, pull), (1, r.differences(q)))
        return {"x": r.combine((1, x), (1, q)), "pull": pull}
