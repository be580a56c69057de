"""Reads the header of a checkpoint of 0.7.0, which had no format number."""

from __future__ import annotations

from typing import Any

SOURCES_OF_0_7_0 = "996d43e3fbbc"
"""The hash of that release's code. Earlier ones wrote the same header before other states."""


def migrate_header(header: dict[str, Any]) -> dict[str, Any]:
    """Convert a header of 0.7.0 to format 1, whose state is the same. Others stay as they are."""
    facts = header.get("run", {})
    if "format" in header or facts.get("the code of teleport-bench") != SOURCES_OF_0_7_0:
        return header
    versions = (facts["the versions of the plugins"] or "").split()
    run = {
        "corrections": 6,
        "code": {
            "plugins": {version: version for version in versions},  # it did not name them
            "modules": {
                name.removeprefix("the module "): version
                for name, version in facts.items()
                if name.startswith("the module ")
            },
        },
        "data": facts["the data"],
        "weights": facts["the model's frozen or pretrained weights"] or "",
        "parameters": facts["the number of parameters"],
        "processes": facts.get("the number of processes", 0),
        "form": facts.get("--form", "simple"),
        "engine": header["platform"]["the engine"],
        "python": header["platform"]["the version of Python"],
    }
    return header | {"format": 1, "run": run}
