"""What `measure` and `launch` stored, as values that JSON can hold."""

from __future__ import annotations

import shutil
from pathlib import Path

from pinned_results import Values, command, content_of

import teleport_bench as tb


def measured_files(release: Path) -> Values:
    """Run the suite that `measure` wrote, and launch a method with its tuned step size."""
    shutil.copytree(release / "measured", ".", dirs_exist_ok=True)
    command("run", "ours-measured.toml", "--device", "cpu")
    command("launch", "ours-measured.toml", "--method", "D-SGD", "--processes", 2)
    launched = tb.load_results("results/ours-measured-real").runs["objective_gap"].to_dict()
    return content_of(Path("results/ours-measured")) | {"launched": launched}


def launch_checkpoint(release: Path) -> Values:
    """Finish an interrupted `launch`. Its checkpoint is only used by the code that wrote it."""
    folder = shutil.copytree(release / "real", Path("out/real"))
    command("launch", "real.toml", "--out", "out", "--processes", 2)
    return content_of(folder)
