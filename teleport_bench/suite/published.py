"""Finds the published results of built-in suites, some of which come with the package."""

from __future__ import annotations

from importlib import resources
from pathlib import Path

from teleport_bench.core import shell

SHIPPED = (
    *("versus/active", "versus/trained"),
    *("paper/fig2", "paper/fig2_other_settings", "paper/fig3_cifar10", "paper/fig3_fashion_mnist"),
    *("paper/fig4", "paper/fig4_equal_time", "paper/table1", "paper/table2"),
)
"""The suites whose records pyproject.toml puts into the package."""

ONLY_IN_REPOSITORY = (
    *("byzantine", "compression", "conditions", "demo", "directed", "scale/million"),
    *("beyond/language", "beyond/momentum"),
    *("versus/ablations", "versus/closest", "versus/images", "versus/quadratics"),
    *("published/base_graph_consensus", "published/equitopo_consensus"),
    *("published/momentum_tracking_2023", "published/proxskip_2022", "published/relaysum_fig2"),
    *("published/spectral_gap_neighbours", "published/unequal_machines_2026"),
    *("when/best_k", "when/consensus", "when/gain", "when/map_images", "when/map_quadratics"),
    *("when/nodes", "when/other_simulator"),
)
"""The other suites whose records are committed."""


def published_folder() -> Path:
    """Return the folder of the published results: in an installed package, or in a checkout."""
    package = Path(str(resources.files("teleport_bench")))
    return package / "published" if (package / "published").is_dir() else package.parent / "results"


def shipped_results(name: str) -> Path | None:
    """Return the folder with a suite's published results if they come with the package."""
    folder = published_folder() / name
    return folder if name in SHIPPED and folder.is_dir() else None


def where_published(folder: Path) -> str:
    """Say where our results are, to end an error about a folder that has none; or return "".

    Args:
        folder: The folder of a suite or of a group of suites, such as `results/versus/images`.
    """
    suites = (*SHIPPED, *ONLY_IN_REPOSITORY)
    names = (*suites, *(name.partition("/")[0] for name in suites))
    name = next((name for name in names if f"/{folder.as_posix()}".endswith(f"/{name}")), None)
    if name is None:
        return ""
    root = published_folder()
    if name not in SHIPPED and root.name == "results" and (root / name).is_dir():
        return f". For our records in this clone, add {shell.join(['--out', str(root)])}"
    if path := shipped_results(name):
        return f". Our records come with the package, in {path}"
    return f". Our records are in results/{name} of the repository: use the top folder of a clone"
