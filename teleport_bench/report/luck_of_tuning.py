"""How likely tuning was to choose each pair of settings, by one rule for claims and verdicts."""

from __future__ import annotations

from collections.abc import Collection

from teleport_bench.search.choice import Tuned, resamples
from teleport_bench.search.races import Trial

type Shares = dict[tuple[Trial, Trial], float]
"""The probability of each pair of settings, of a method and of its baseline."""


def resampled_shares(method: Tuned | None, baseline: Tuned | None) -> Shares:
    """Return how often each pair wins when the tuning seeds are bootstrapped; None is untuned."""
    if (tuned := method or baseline) is None:
        return {}
    _, weights = resamples(tuned.n_seeds)
    own, other = (
        choice.resampled if choice else [Trial()] * len(weights) for choice in (method, baseline)
    )
    shares: Shares = {}
    for of_method, of_baseline, weight in zip(own, other, weights, strict=True):
        if of_method is not None and of_baseline is not None:
            pair = (of_method, of_baseline)
            shares[pair] = shares.get(pair, 0.0) + weight
    return shares


def weigh_choices(shares: Shares, method: Collection[Trial], baseline: Collection[Trial]) -> Shares:
    """Keep the pairs that were run. The chosen settings come first, in the arguments and result."""
    chosen = next(iter(method)), next(iter(baseline))
    weights = {chosen: 0.0}
    for (of_method, of_baseline), share in shares.items():
        if of_method in method and of_baseline in baseline:
            weights[of_method, of_baseline] = share
    return weights if len(weights) > 1 else {chosen: 1.0}
