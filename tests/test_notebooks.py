"""The notebooks in examples/ work as described."""

from __future__ import annotations

import copy
import re
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient
from nbformat import NotebookNode
from nbformat.v4 import new_notebook

ROOT = Path(__file__).parents[1]
NOTEBOOKS = sorted((ROOT / "examples").glob("*.ipynb"))
NUMBER = re.compile(r"-?\b\d+(?:\.\d+)?(?:e[-+]\d+)?\b")
TRAINED = 0.015
"""By how much an accuracy may differ after training on a processor that rounds differently."""


@pytest.mark.filterwarnings("ignore")  # of Jupyter's own packages
def test_notebooks_run_and_reproduce_their_stored_outputs() -> None:
    """All of them run in one process, which imports torch.

    `jupyter execute --inplace examples/*.ipynb` updates the stored outputs.
    """
    assert all(path.stat().st_size < 150_000 for path in NOTEBOOKS)
    notebooks = {path.stem: nbformat.read(path, 4).cells for path in NOTEBOOKS}
    stored = [cell for cells in notebooks.values() for cell in cells]
    made = new_notebook(cells=copy.deepcopy(stored))
    options = {"resources": {"metadata": {"path": str(ROOT / "examples")}}, "timeout": 300}
    NotebookClient(made, kernel_name="python3", **options).execute()
    for old, new in zip(stored, made.cells, strict=True):
        assert _kinds(new) == _kinds(old), new.source
        tolerance = 0 if old in notebooks["results"] else TRAINED  # that one only reads records
        assert _numbers(new) == pytest.approx(_numbers(old), abs=tolerance), new.source
    assert sum(len(_numbers(cell)) for cell in stored) > 100


def _numbers(cell: NotebookNode) -> list[float]:
    """Return the numbers that a cell prints and shows, except those of progress bars."""
    texts = [
        output["data"]["text/plain"] if "data" in output else output["text"]
        for output in cell.get("outputs", [])
        if output.get("name") != "stderr"
    ]
    return [float(number) for text in texts for number in NUMBER.findall(text)]


def _kinds(cell: NotebookNode) -> list[set[str]]:
    """Return the formats of a cell's output, such as text and PNG."""
    return [{*output["data"]} for output in cell.get("outputs", []) if "data" in output]
