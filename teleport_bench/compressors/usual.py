"""The compressors among which the built-in methods search."""

from typing import Any

from teleport_bench.core.spaces import Added, Range

USUAL_COMPRESSORS: list[Any] = [
    {"name": "qsgd", "bits": 8},
    {"name": "qsgd", "bits": 4},
    {"name": "top_k", "share": 0.1},
    "sign",
]
"""For methods with error feedback, which makes up for a strong or biased compression."""

WITH_ERROR_FEEDBACK = {
    "compressor": Added(
        [*USUAL_COMPRESSORS, {"name": "top_k", "share": 0.01}], earlier=USUAL_COMPRESSORS
    ),
    "consensus_lr": Added(Range(0.01, 1, log=True, off=1), earlier=Range(0.03, 1, log=True)),
}
"""The space of a gossip with error feedback. The code of CHOCO-SGD's authors goes down to 1 % of
the entries, and to a step size of 0.01.
"""

PRECISE_COMPRESSORS: list[Any] = [{"name": "qsgd", "bits": bits} for bits in (4, 6, 8, 12)]
"""For methods without error feedback, which need a small and unbiased error."""
