"""A folder for each earlier rule that no other pin needs, as the release in `FOLDERS` wrote it."""

import json
import shutil

import pandas as pd
import pytest
from pinned.common import STORED, command

import teleport_bench as tb
from teleport_bench.conditions.named_networks import ADDS_LATENCY
from teleport_bench.legacy.rules import TODAY
from teleport_bench.suite.stored import parse

pytestmark = [pytest.mark.usefixtures("undrawn"), pytest.mark.filterwarnings("ignore")]

FOLDERS = {
    "counts_idle_nodes": "idle",  # a7cd79ad
    "tuning_version": "narrow",  # 9f1a6881
    "adds_named_latency": "latency",  # 9f1a6881
    "guesses_spaces": "guessed",  # fa1aa09f
}


def is_whole(folder):
    """Compare today's runs with the runs.csv of that release."""
    then = pd.read_csv(STORED / "rules" / folder.name / "runs.csv", dtype={"id": str})
    results = tb.load_results(folder)
    if any(run.id not in results.records for run in results.suite.tuning):
        return False
    now = results.runs.reindex(index=then["id"], columns=["objective_gap"])
    return now["objective_gap"].tolist() == pytest.approx(then["objective_gap"].tolist(), rel=1e-5)


@pytest.mark.parametrize("rule", FOLDERS)
def test_a_folder_opens_whole_and_marked_also_in_today_s_format(rule, tmp_path):
    folder = shutil.copytree(STORED / "rules" / FOLDERS[rule], tmp_path / FOLDERS[rule])
    assert is_whole(folder)
    assert "outdated" in tb.load_results(folder).runs
    command("run", folder, "--device", "cpu", "--accept-outdated", new=0)
    assert json.loads((folder / "suite.json").read_text("utf-8"))["format"] == 2
    assert is_whole(folder)


@pytest.mark.parametrize("rule", FOLDERS)
def test_it_would_not_by_today_s_rule(rule, tmp_path):
    folder = shutil.copytree(STORED / "rules" / FOLDERS[rule], tmp_path / FOLDERS[rule])
    content = parse((folder / "suite.json").read_text("utf-8"))
    assert ADDS_LATENCY not in content["suite"].get("network", {})
    content["rules"][rule] = getattr(TODAY, rule)
    (folder / "suite.json").write_text(json.dumps(content), "utf-8")
    assert not is_whole(folder)
