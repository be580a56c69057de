"""The notebooks in examples/, and the page on Python, work as described."""

from __future__ import annotations

import copy
import re
import sys
from pathlib import Path

import matplotlib as mpl
import nbformat
import pytest
from nbclient import NotebookClient
from nbformat import NotebookNode
from nbformat.v4 import new_notebook

ROOT = Path(__file__).parents[1]
NOTEBOOKS = sorted((ROOT / "examples").glob("*.ipynb"))


@pytest.mark.extended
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


def _write_files_of_the_start_page(folder: Path) -> None:
    """Write the suite and the plugin that a reader has at the end of docs/start.md."""
    page = (ROOT / "docs" / "start.md").read_text()
    for name, content in re.findall(r"```\w+\n# (?:more of )?(\S+)\n(.*?)```", page, re.DOTALL):
        with (folder / name).open("a") as file:
            file.write(content)


@pytest.mark.usefixtures("restored")
def test_the_page_on_python_runs_on_the_suite_of_the_start_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    mpl.use("agg")
    _write_files_of_the_start_page(tmp_path)
    page = (ROOT / "docs" / "python.md").read_text()
    code = "\n".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL))
    try:
        exec(compile(code, "python.md", "exec"), {})
    finally:
        sys.modules.pop("my_method", None)
    mpl.pyplot.close("all")
    assert "Two gossips" in (tmp_path / "accuracy.svg").read_text()
    assert (tmp_path / "results" / "my-suite" / "parquet" / "runs.parquet").is_file()
    assert list((tmp_path / "paper").rglob("index.html"))
    assert "teleportation 200.0" in capsys.readouterr().out
