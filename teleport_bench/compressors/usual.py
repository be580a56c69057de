"""The compressors among which the built-in methods search."""

from typing import Any

from teleport_bench.core.spaces import Range, Values

USUAL_COMPRESSORS: list[Any] = [
    {"name": "qsgd", "bits": 8},
    {"name": "qsgd", "bits": 4},
    {"name": "top_k", "share": 0.1},
    "sign",
]
"""For methods with error feedback, which makes up for a strong or biased compression."""

WITH_ERROR_FEEDBACK: dict[str, Values] = {
    "compressor": [*USUAL_COMPRESSORS, {"name": "top_k", "share": 0.01}],
    "consensus_lr": Range(0.01, 1, log=True, off=1),
}
"""The space of a gossip with error feedback. The code of CHOCO-SGD's authors goes down to 1 % of
the entries, and to a step size of 0.01.
"""

PRECISE_COMPRESSORS: list[Any] = [{"name": "qsgd", "bits": bits} for bits in (4, 6, 8, 12)]
"""For methods without error feedback, which need a small and unbiased error."""
