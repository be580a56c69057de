"""Options with which a method moves the mean over the rows like SGD, and how some methods
differ."""

from typing import Any

from teleport_bench import COMPRESSORS

ALL = {"compressor": COMPRESSORS.resolve({"name": "top_k", "share": 1.0})}
HALF = {"compressor": COMPRESSORS.resolve({"name": "top_k", "share": 0.5})}

PLAIN: dict[str, dict[str, Any]] = {
    "ad_psgd": {"slow": 0.0},
    "choco_sgd": ALL | {"consensus_lr": 1.0},
    "client_sampling": {"sampled": 1024},  # all nodes
    "dcd": ALL,
    "deep_squeeze": ALL | {"consensus_lr": 1.0},
    "diloco": {"outer_lr": 1.0, "outer_momentum": 0.0},
    "dsgd_compressed": ALL,
    "eager_diloco": {"outer_lr": 1.0, "outer_momentum": 0.0},
    "motef": ALL | {"consensus_lr": 1.0, "gradient_weight": 1.0},
    "noloco": {"outer_lr": 1.0, "outer_momentum": 0.0},
    "proxskip": {"probability": 1.0},
    "sampled_allreduce_compressed": ALL,
    "teleportation_compressed": ALL,
    "slowmo": {"slow_momentum": 0.0},
    "streaming_diloco": {"fragments": 1, "outer_lr": 1.0, "outer_momentum": 0.0},
}

SIGNED = ("demo",)
"""Methods that step along a sign, and so have none of the rates of SGD."""

ACCELERATED = ("lbfgs", "opapc")
"""Methods that no options turn into SGD. Their own test files have their rates."""

USE_TORCH = ("lbfgs", "streaming_diloco")
"""Methods that call torch between the operations of a round, so that C++ cannot replay them."""

ADAPTS_LAST = ("dadam", "dcd", "overlap_sgp")
"""Methods that add the step of a round after the gossip."""
