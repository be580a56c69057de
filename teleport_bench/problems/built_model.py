"""Keeps the model that a problem has built, for as long as its pretrained weights stay the same."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Any

import torch

from teleport_bench.gradients.planner import Planner
from teleport_bench.models import Chain, Model
from teleport_bench.models.origin import Origin, libraries_of, origin_of
from teleport_bench.problems.counts import Count


class BuiltModel:
    """What the runs of a problem share of its model.

    Args:
        make: Returns a new model.
        build: Returns the model as built-in layers, or as a module with its planner.
    """

    def __init__(self, make: Callable[[], Model], build: Callable[[], Chain | Planner]) -> None:
        self._make = make
        self._build = build
        self._model: Chain | Planner | None = None
        self.origin: Origin | None = None
        """The pretrained weights and the libraries of the model, once a run has started."""
        self.loss_counts: dict[torch.device, Count | None] = {}
        """How a user's loss averages over training samples, by device, once that is known."""
        self.subsets: dict[str, tuple[Any, ctypes.Structure]] = {}
        """The samples of each subset that C++ has evaluated, and its description of them."""

    @property
    def model(self) -> Chain | Planner:
        """The model, which is built when it is first needed."""
        if self._model is None:
            self._model = self._build()
        return self._model

    def refresh_origin(self, *, may_load_weights: bool) -> Origin:
        """Find the origin of the model, and forget the model if that has changed."""
        if may_load_weights:
            origin = origin_of(self._make, self.origin)
        else:
            assert isinstance(self.model, Planner)
            origin = Origin(libraries=libraries_of(self.model.network.module))
        if self.origin not in (None, origin):
            self._model = None
        self.origin = origin
        return origin
