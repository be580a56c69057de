"""The names "base-2", "base-3" and so on, by which papers call the topology `base`.

The number is not the option `degree`: the Base-N graph has degree N - 1.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from teleport_bench.core.errors import UserError, brief
from teleport_kernels.graphs.base_names import base_degree

ATTEMPT = re.compile(r"base-.*|base[_ ]?[0-9]+", re.IGNORECASE)
"""What was probably meant as such a name, and so gets its own error message."""


def spell_out(choice: Mapping[str, Any]) -> dict[str, Any] | None:
    """Turn a choice of "base-N" into that of `base` with its degree; None for any other name."""
    name = choice["name"]
    if not ATTEMPT.fullmatch(name):
        return None
    degree = base_degree(name)
    if degree is None:
        raise UserError(
            f"unknown topology {brief(name)}: a base graph is named base-N with an integer N of at "
            'least 2, as in "base-2", and has degree N - 1'
        )
    if choice.get("degree", degree) != degree:
        raise UserError(
            f"the topology '{name}' has degree {degree}, got degree {brief(choice['degree'])}: "
            "remove the degree, or use the name 'base'"
        )
    return {"degree": degree, **choice, "name": "base"}
