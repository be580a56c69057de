"""Networks that a suite can name, with the sources of their figures.

A latency is half of the source's round trip. No source gives the time of a gradient, which depends
on the model, so `compute` must always be set.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

from teleport_bench.conditions.table_files import warn

NetworkName = Literal[
    "datacenter",
    "wide_area",
    "home",
    "phones",
    "regions",
    "datacenter-v1",
    "wide_area-v1",
    "home-v1",
    "phones-v1",
    "datacenter-v2",
    "wide_area-v2",
    "home-v2",
    "phones-v2",
    "regions-v2",
]

SERVER = "10 Gbit/s"
"""The bandwidth of a server in all of them. That it is a machine in a data centre is assumed."""

NAMED_NETWORKS: dict[str, dict[str, Any]] = {
    # The bandwidth between spot instances in Yuan et al. 2022, https://arxiv.org/abs/2206.01288,
    # and the round trip of 0.5 ms in "Latency numbers every programmer should know".
    "datacenter": {"upload": "10 Gbit/s", "download": "10 Gbit/s", "latency": 0.00025},
    # The medians over the 45 pairs of ten cloud regions in the code of that paper, 523 Mbit/s and
    # 139 ms: https://github.com/DS3Lab/DT-FM, scheduler/generate_sim_com_matrices.py. That its
    # delays are round trips is assumed.
    "wide_area": {"upload": "523 Mbit/s", "download": "523 Mbit/s", "latency": 0.0695},
    # The profiles "Cable" and "Mobile 3G - Fast" of WebPageTest:
    # https://github.com/catchpoint/WebPageTest, www/settings/connectivity.ini.sample.
    "home": {"upload": "1 Mbit/s", "download": "5 Mbit/s", "latency": 0.014},
    "phones": {"upload": "768 kbit/s", "download": "1.6 Mbit/s", "latency": 0.075},
}

OVERHEAD = 0.0002
"""The seconds that a small message costs each of our real nodes, by suites/bench/overhead.py."""

ROUND_TRIPS = {
    "Oregon": [10, 49, 67, 124, 136, 143, 163, 124, 96, 139],
    "Ohio": [49, 10, 11, 77, 86, 99, 197, 159, 130, 185],
    "Virginia": [67, 11, 10, 67, 76, 90, 230, 172, 143, 197],
    "Ireland": [124, 77, 67, 10, 12, 24, 179, 228, 199, 254],
    "London": [136, 86, 76, 12, 10, 14, 169, 238, 210, 262],
    "Frankfurt": [143, 99, 90, 24, 14, 10, 155, 235, 223, 265],
    "Singapore": [163, 197, 230, 179, 169, 155, 10, 74, 73, 92],
    "Seoul": [124, 159, 172, 228, 238, 235, 74, 10, 34, 148],
    "Tokyo": [96, 130, 143, 199, 210, 223, 73, 34, 10, 100],
    "Sydney": [139, 185, 197, 254, 262, 265, 92, 148, 100, 10],
}
"""The milliseconds between the regions of DT-FM and within each, from the file of "wide_area".
They are ordered along the shortest tour."""

NAME = "name "
"""Followed by a name without a version: the key of the default that says which version it means."""

FIRST_VERSIONS = {NAME + name: f"{name}-v1" for name in NAMED_NETWORKS}
LATEST_VERSIONS = {NAME + name: f"{name}-v2" for name in (*NAMED_NETWORKS, "regions")}

CLOCK = {"all_reduce": "fastest", "overlap": True, "overhead": OVERHEAD}
"""The settings of the clock in the newest networks, and in those that `measure` writes."""

SECOND_VERSIONS = {f"{name}-v2": links | CLOCK for name, links in NAMED_NETWORKS.items()}
SECOND_VERSIONS["regions-v2"] = SECOND_VERSIONS["wide_area-v2"] | {
    "latency": None,
    "regions": [[milliseconds / 2000 for milliseconds in row] for row in ROUND_TRIPS.values()],
}

VERSIONS = {f"{name}-v1": links for name, links in NAMED_NETWORKS.items()} | SECOND_VERSIONS
"""The settings of each version, which never change."""

EARLIER_DEFAULTS = "earlier_defaults"
"""The key under which a stored network has those of its defaults, and of the meanings of names
without a version, that are not today's."""

ADDS_LATENCY = "adds_named_latency"
"""The key of `[network]` that is true in the suites that releases up to 0.3.0 have stored. These
added a named network's latency to measured ones, and their runs are only found by that rule.
"""


def version_of(settings: Mapping[str, Any]) -> str | None:
    """Return the `name` among a network's settings with its version, or None."""
    name = str(settings.get("name"))
    name = {**LATEST_VERSIONS, **settings.get(EARLIER_DEFAULTS, {})}.get(NAME + name, name)
    return name if name in VERSIONS else None


def lost_settings(written: Mapping[str, Any]) -> list[str]:
    """List what the name would replace in the settings of a network, written without defaults."""
    named = settings_of_named(written)
    return [key for key in named if key not in written and named[key] is not None]


def settings_of_named(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return what the `name` among a network's settings fills in; nothing if there is none."""
    name = version_of(settings)
    if name is None:
        return {}
    named: dict[str, Any] = {"server_bandwidth": SERVER, "all_reduce": "faster"} | VERSIONS[name]
    has_matrix = any(settings.get(key) is not None for key in ("latencies", "regions"))
    if has_matrix:
        named.pop("regions", None)
    if not has_matrix or "latency" in settings:
        return named
    if not settings.get(ADDS_LATENCY):
        return named | {"latency": None}
    warn(
        f"an earlier release stored this suite, and added the latency of '{name}' to the measured "
        "ones: run the suite again"
    )
    return named
