"""Streaming DiLoCo: DiLoCo that averages one fragment of the model at a time."""

from typing import Annotated

import torch
from pydantic import Field, NonNegativeInt, PositiveFloat, PositiveInt

from teleport_bench.algorithms.base import LocalSteps, Round, State
from teleport_bench.algorithms.outer_step import (
    ERROR,
    OUTER_COMPRESSORS,
    ErrorDecay,
    OuterCompressor,
    OuterMomentum,
    WithErrorFeedback,
    outer_step,
)
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.spaces import Range


@ALGORITHMS.register("streaming_diloco")
class StreamingDiLoCo(WithErrorFeedback):
    """Streaming DiLoCo: the outer step of DiLoCo, for one fragment of the parameters after another.

        x_i <- x_i after a step of the run's optimiser      H times in a round

        after every (H / F)-th step, on the next of F fragments:
        d    = z - mean(x)                  all-reduce; weighted if shards differ in size
        u   <- mu u + d
        z   <- z - outer_lr (d + mu u)
        x_i <- alpha x_i + (1 - alpha) z    tau steps later

    A round has the gradients and bytes of DiLoCo's, in F all-reduces that are F times smaller. With
    F = 1, tau = 0 and alpha = 0 it is DiLoCo. The equations are those of Google's MaxText. Our
    fragments are equal slices of the parameters, not sets of layers, so that they suit any model.

    On a network with `overlap`, nodes compute the tau steps while a fragment travels. A
    `compressor` works as in DiLoCo, on each fragment. `"qsgd"` sends 4 bits for a value as the
    paper does, though in a format of its own. `away` also works as in DiLoCo: a node is absent for
    whole rounds, and then fetches z too.

    Source: Douillard et al. 2025, "Streaming DiLoCo with overlapping communication: Towards a
    distributed free lunch", https://arxiv.org/abs/2501.18512.

    Args:
        local_steps: The number H of steps between two all-reduces of a fragment. The default is our
            choice for small problems.
        fragments: The number F of fragments. At most H are used.
        delay: The number tau of steps until the nodes use an outer step. It must be less than H.
            A number between 0 and 1 is a share of H, which is rounded down to whole steps.
        local_share: The share alpha of a node's own fragment that it then keeps.
        outer_lr: The learning rate of the outer step.
        outer_momentum: The momentum mu of the outer step.
        compressor: The compressor C of the outer gradients, or "none".
        error_decay: The share rho of the compression error that is added to the next message; 0
            for no error feedback.
    """

    label = "Streaming DiLoCo"
    optimizers = True  # the local steps are those of the run's optimiser
    supports_outages = False  # a node cannot go on from its old state: see tb_fetched_on_return
    graph = "complete"  # a mix on this graph is the mean over all nodes
    communication = "all_reduce"  # counted as a ring all-reduce, not as n (n - 1) messages
    tb_simpler = "diloco"
    search_space = {
        "outer_lr": Range(0.3, 2, log=True, off=1),
        "outer_momentum": Range(0, 0.95, off=0),
        "ending": ["average", "none"],  # with one fragment, the models may be equal
        "fragments": Range(1, 8, log=True, integer=True, off=1),
        "delay": [0, 0.125, 0.25, 0.5, 0.75],  # shares, which suit any number of steps
        "local_share": [0.0, 0.5],
        "compressor": OUTER_COMPRESSORS,
    }

    def __init__(
        self,
        *,
        local_steps: LocalSteps = 4,
        fragments: PositiveInt = 4,
        delay: NonNegativeInt | Annotated[float, Field(gt=0, lt=1)] = 0,
        local_share: Annotated[float, Field(ge=0, lt=1)] = 0.0,
        outer_lr: PositiveFloat = 0.7,
        outer_momentum: OuterMomentum = 0.9,
        compressor: OuterCompressor = "none",
        error_decay: ErrorDecay = 1.0,
    ) -> None:
        self.tb_choose_compressor(compressor, error_decay)
        if delay >= local_steps:
            raise UserError(
                f"a fragment must arrive before it is sent again, got delay = {delay} with "
                f"local_steps = {local_steps}: lower the delay, or take more steps"
            )
        self.local_steps = local_steps
        self.n_fragments = min(fragments, local_steps)
        self.delay = int(delay * local_steps if delay < 1 else delay)
        self.alpha = local_share
        self.outer_lr = outer_lr
        self.mu = outer_momentum
        self.tb_fetched_on_return = ("x", "momentum", "z") + (("u",) if self.mu else ())

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        is_first_round = "z" not in state
        z = (x if is_first_round else state["z"]).clone()
        u = torch.zeros_like(x) if is_first_round else state["u"].clone()
        if ERROR in state:
            error = state[ERROR].clone()
            state = state | {ERROR: error}
        lr, mu = self.outer_lr, self.mu
        fragment_after = self._fragments(x.shape[1])
        for h in range(self.local_steps):
            x = r.sgd_step(x, r.unweighted(r.gradient(x, h)), state.get("momentum"))
            if part := fragment_after.get(h):
                y = r.weighted(z, x)[:, part]
                if ERROR in state:
                    message, error[:, part] = self.tb_compress(r, z[:, part], y, error[:, part])
                    mean = r.combine((1, z[:, part]), (-1, r.mix(message)))
                else:
                    mean = r.mix(y)
                z[:, part], u[:, part] = outer_step(r, z[:, part], u[:, part], mean, lr, mu)
            sent_after = h - self.delay  # negative for a step of the round before
            part = fragment_after.get(sent_after % self.local_steps)
            if part and (sent_after >= 0 or not is_first_round):
                x[:, part] = r.combine((self.alpha, x[:, part]), (1 - self.alpha, z[:, part]))
        return state | {"x": x, "z": z, "u": u}

    def _fragments(self, n_params: int) -> dict[int, slice]:
        """Return the columns of each fragment, by the local step after which it is averaged."""
        n = min(self.n_fragments, n_params)
        return {
            (f + 1) * self.local_steps // n - 1: slice(f * n_params // n, (f + 1) * n_params // n)
            for f in range(n)
        }
