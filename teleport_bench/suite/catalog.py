"""Finds the files of the built-in suites by name, including their former names."""

from __future__ import annotations

from importlib import resources
from pathlib import Path

from teleport_bench.core.earlier_names import keep_earlier_names

RETIRED = "retired/"
"""The folder of suites that are no longer listed, but can still be run by their former names."""

EARLIER_NAMES = {
    "field": "retired/methods_basic",
    "field2": "retired/methods_all",
    "methods_basic": "retired/methods_basic",
    "methods_all": "retired/methods_all",
    "beyond/nodes": "retired/nodes",
    "beyond/nodes_mnist": "retired/nodes_mnist",
    "beyond/slow_links": "retired/slow_links",
    "beyond/slow_links_equal_time": "retired/slow_links_equal_time",
    "full_size/fig3_cifar10_narrow": "paper/fig3_cifar10",
    "paper/best_k": "retired/best_k",
    "paper/cifar10": "full_size/fig3_cifar10",
    "paper/fashion_mnist": "paper/fig3_fashion_mnist",
    "evidence/best_k_mlp": "retired/best_k_mlp",
    "evidence/cifar10": "retired/cifar10",
    "evidence/equal_cost": "beyond/equal_cost",
    "evidence/fig2_logistic": "retired/targets_logistic",
    "evidence/fig2_mlp": "retired/targets_mlp",
    "evidence/fig2_spectrum": "retired/targets_spectrum",
    "evidence/fig4_time": "retired/slow_links_equal_time",
    "evidence/language": "beyond/language",
    "evidence/momentum": "beyond/momentum",
    "evidence/nodes": "retired/nodes",
    "evidence/nodes_mnist": "retired/nodes_mnist",
}
"""The present name of each renamed suite. Results are stored under the name that was typed."""

TOO_LARGE_FOR_GROUPS = frozenset(
    {
        "published/base_graph_2023_cifar10",
        "published/choco_2019",
        "published/dadam_2025",
        "published/epidemic_2023",
        "published/momentum_tracking_2023",
        "published/qg_2021",
        "published/relaysum_2021_cifar10",
        "published/spectral_gap_2022_cifar10",
        "published/unequal_machines_2026",
        "versus/ablations",
        "versus/trained",
    }
)
"""The suites that train deep networks or read gigabytes.

At full scale they only run if the command names them, so that a laptop can finish the others.
"""


def suites_folder() -> Path:
    """Return the folder of the suites: inside an installed package, or next to it in a checkout."""
    package = Path(str(resources.files("teleport_bench")))
    return package / "suites" if (package / "suites").is_dir() else package.parent / "suites"


def suite_files() -> dict[str, Path]:
    """Return the files of all built-in suites by their present name, including retired suites."""
    root = suites_folder()
    paths = sorted(root.rglob("*.toml"))
    return {path.relative_to(root).with_suffix("").as_posix(): path for path in paths}


def built_in() -> dict[str, Path]:
    """Return the files of the listed built-in suites by name ("demo", "paper/fig2")."""
    return {name: path for name, path in suite_files().items() if not name.startswith(RETIRED)}


keep_earlier_names(__name__)
