"""Rules that combine a node's values with its neighbours' messages, and their base class."""

from __future__ import annotations

import functools
from abc import ABC, abstractmethod
from itertools import combinations

import torch
from pydantic import NonNegativeInt, PositiveFloat, PositiveInt
from torch import Tensor

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import MIXINGS, of_this_package
from teleport_kernels import Mixing

CHUNK = 2**17
"""Limit on the numbers that are processed at a time, so that they stay in cache; a single row may
have more."""


class MixingRule(ABC):
    """Combines the values that a node has after a gossip: its neighbours' messages and its own."""

    least: int = 1
    """Number of values, the node's own included, that the rule needs. A node that has fewer, since
    messages were lost, keeps its own."""

    @abstractmethod
    def combine(self, own: Tensor, values: Tensor, weights: Tensor) -> Tensor:
        """Return the combination for each row, (rows, P).

        own: (rows, P), before the gossip. values: (rows, m, P), of m >= `least` nodes, by ascending
        number. weights: (rows, m), their entries of W, all positive. A node's own values are among
        them if its W[a, a] > 0.
        """


def mixed(
    rule: MixingRule, own: Tensor, sent: Tensor, W: Mixing, *, differences: bool = False
) -> Tensor:
    """Return the new rows if row a receives sent[b] from each b != a with W[a, b] > 0.

    Args:
        rule: Combines the values that a row has.
        own: The rows before the gossip, (rows, P).
        sent: Their messages, (rows, P).
        W: The weights. A row without entries does not change.
        differences: Return how far each row moves instead.

    Returns:
        The new rows or their changes, (rows, P).
    """
    out = torch.zeros_like(own) if differences else own.clone()
    combine = functools.partial(_change, rule) if differences else rule.combine
    received = W.weights > 0  # lost messages have weight 0
    row, col, weight = W.rows[received], W.indices[received], W.weights[received].to(own.dtype)
    degrees = torch.bincount(row, minlength=W.n_rows)
    first = degrees.cumsum(0) - degrees
    for m in sorted(set(degrees.tolist())):
        if m < max(rule.least, 1):
            continue
        alike = (degrees == m).nonzero().squeeze(1)
        for rows in alike.split(max(1, CHUNK // (m * own.shape[1]))):
            entry = first[rows, None] + torch.arange(m, device=own.device)
            values = sent[col[entry]]
            home = col[entry] == rows[:, None]
            values[home] = own[rows[home.any(1)]]
            out[rows] = combine(own[rows], values, weight[entry])
    return out


def _change(rule: MixingRule, own: Tensor, values: Tensor, weights: Tensor) -> Tensor:
    """Return `rule.combine` minus the rows' own values.

    The built-in rules commute with a shift of all values. So they combine the differences, and
    equal values give exactly zero. A user's rule may depend on the values themselves.
    """
    if of_this_package(type(rule)):
        return rule.combine(torch.zeros_like(own), values - own[:, None], weights)
    return rule.combine(own, values, weights) - own


def weighted_sum(values: Tensor, weights: Tensor) -> Tensor:
    """Return sum_m w_m v_m, (rows, P), added up in the order of the kernels.

    values: (rows, m, P); weights: (rows, m), or (rows, m, P).
    """
    weights = weights if weights.ndim == 3 else weights[:, :, None]
    total = weights[:, 0] * values[:, 0]
    for m in range(1, values.shape[1]):
        total = total + weights[:, m] * values[:, m]
    return total


def trimmed(values: Tensor, trim: int) -> Tensor:
    """Return the values between the `trim` smallest and largest, (rows, m - 2 trim, P), by moving
    all others to the ends. This is four times as fast as torch's sort of a middle axis."""
    v, first, last = list(values.unbind(1)), 0, values.shape[1] - 1
    for _ in range(trim):
        for i in range(first, last):
            v[i], v[i + 1] = torch.minimum(v[i], v[i + 1]), torch.maximum(v[i], v[i + 1])
        last -= 1
        for i in range(last, first, -1):
            v[i - 1], v[i] = torch.minimum(v[i - 1], v[i]), torch.maximum(v[i - 1], v[i])
        first += 1
    return torch.stack(v[first : last + 1], 1)


@MIXINGS.register("average")
class Average(MixingRule):
    """Weighted mean, the usual gossip: x_a <- sum_b W_ab y_b.

    A single Byzantine node can set it to any value.
    """

    def combine(self, own: Tensor, values: Tensor, weights: Tensor) -> Tensor:
        return weighted_sum(values, weights)


@MIXINGS.register("median")
class Median(MixingRule):
    """Median of each parameter; for an even number of values, the mean of the middle two.

    Weights do not count. It works if fewer than half of the values are lies. Source: Yin et al.
    2018; on graphs BRIDGE-M of Fang et al. 2022.
    """

    def combine(self, own: Tensor, values: Tensor, weights: Tensor) -> Tensor:
        return trimmed(values, (values.shape[1] - 1) // 2).mean(1)


@MIXINGS.register("trimmed_mean")
class TrimmedMean(MixingRule):
    """Mean of each parameter without its `trim` largest and `trim` smallest values.

    The remaining values keep their weights W_ab, divided by their sum, so that with trim = 0 it is
    the usual gossip, to rounding. It withstands `trim` liars among the neighbours. Source: Yin et
    al. 2018; on graphs BRIDGE-T of Fang et al. 2022, whose weights are equal.
    """

    def __init__(self, *, trim: NonNegativeInt = 1) -> None:
        self.trim, self.least = trim, 2 * trim + 1

    def combine(self, own: Tensor, values: Tensor, weights: Tensor) -> Tensor:
        if torch.equal(weights, weights[:, :1].expand_as(weights)):
            return trimmed(values, self.trim).mean(1)
        middle = slice(self.trim, values.shape[1] - self.trim)
        ordered, order = values.sort(dim=1, stable=True)
        light = weights[:, :, None].expand_as(values).gather(1, order)[:, middle]
        return weighted_sum(ordered[:, middle], light / light.sum(1, keepdim=True))


@MIXINGS.register("krum")
class Krum(MixingRule):
    """The vector that is closest to most others, which has the lowest score.

      score_b = sum of ||y_b - y_c||^2 over the m - f - 2 others c that are closest to b

    of m vectors, where f = `byzantine` may be lies; m >= 2 f + 3. Weights do not count, and nothing
    is averaged, so that noise is not reduced. Source: Blanchard et al. 2017; on graphs BRIDGE-K of
    Fang et al. 2022.
    """

    def __init__(self, *, byzantine: NonNegativeInt = 1) -> None:
        self.byzantine, self.least = byzantine, 2 * byzantine + 3

    def combine(self, own: Tensor, values: Tensor, weights: Tensor) -> Tensor:
        m = values.shape[1]
        apart = values.new_full((len(values), m, m), torch.inf, dtype=torch.float64)  # to itself
        for b, c in combinations(range(m), 2):
            square = (values[:, b] - values[:, c]).square().sum(1, dtype=torch.float64)
            apart[:, b, c] = apart[:, c, b] = square
        chosen = apart.sort(2).values[:, :, : m - self.byzantine - 2].sum(2).argmin(1)
        return values[torch.arange(len(values), device=values.device), chosen]


@MIXINGS.register("clipped_gossip")
class ClippedGossip(MixingRule):
    """Each node moves towards its neighbours, towards each by at most a radius tau.

      x_a <- y_a + sum_b W_ab min(1, tau_a / ||y_b - y_a||) (y_b - y_a)

    radius: tau of all nodes and rounds. Without it tau_a^2 = sum_c W_ac ||y_c - y_a||^2 / delta,
    over all neighbours c except the f = `byzantine` farthest, whose weights add up to delta.
    Source: He et al. 2022, "Byzantine-robust decentralized learning via self-centered clipping",
    where the sum is over the honest neighbours; no node can identify them, so the nearest ones are
    used here.
    """

    def __init__(
        self, *, radius: PositiveFloat | None = None, byzantine: PositiveInt | None = None
    ) -> None:
        if radius and byzantine:
            raise UserError(
                "clipped_gossip needs a radius, or byzantine to compute one: set one of them"
            )
        self.radius, self.byzantine = radius, byzantine or 1
        self.least = 1 if radius else self.byzantine + 2

    def combine(self, own: Tensor, values: Tensor, weights: Tensor) -> Tensor:
        apart = values - own[:, None]
        distance = apart.square().sum(2, dtype=torch.float64).sqrt()
        if self.radius:
            radius = distance.new_full((len(own), 1), self.radius)
        else:
            far, order = distance.sort(dim=1, stable=True)
            weight, near = weights.double().gather(1, order), far.shape[1] - self.byzantine
            moved = (weight * far**2)[:, :near].sum(1, keepdim=True)
            radius = (moved / weight[:, near:].sum(1, keepdim=True)).sqrt()
        factor = (radius / distance.clamp(min=1e-300)).clamp(max=1)
        return own + weighted_sum(apart, weights * factor.to(weights.dtype))
