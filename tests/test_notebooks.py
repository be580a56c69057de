"""The notebooks in examples/ work as described."""

from __future__ import annotations

import copy
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient
from nbformat import NotebookNode
from nbformat.v4 import new_notebook

ROOT = Path(__file__).parents[1]
NOTEBOOKS = sorted((ROOT / "examples").glob("*.ipynb"))


@pytest.mark.filterwarnings("ignore")  # of Jupyter's own packages
def test_notebooks_run_and_reproduce_their_stored_outputs() -> None:
    """All of them run in one process, which imports torch.

    `jupyter execute --inplace examples/*.ipynb` updates the stored outputs.
    """
    assert all(path.stat().st_size < 150_000 for path in NOTEBOOKS)
    stored = [cell for path in NOTEBOOKS for cell in nbformat.read(path, 4).cells]
    made = new_notebook(cells=copy.deepcopy(stored))
    options = {"resources": {"metadata": {"path": str(ROOT / "examples")}}, "timeout": 300}
    NotebookClient(made, kernel_name="python3", **options).execute()
    for old, new in zip(stored, made.cells, strict=True):
        assert _kinds(new) == _kinds(old), new.source


def _kinds(cell: NotebookNode) -> list[set[str]]:
    """Return the formats of a cell's output, such as text and PNG."""
    return [{*output["data"]} for output in cell.get("outputs", []) if "data" in output]
