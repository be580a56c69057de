"""The overview of a folder: it is written with the reports, and agrees with their verdicts."""

import json
import shutil

import pytest
from pages import Page

from teleport_bench.report import overview

BACK = '<a href="{}index.html">All results</a>'


@pytest.fixture
def out(finished_tables, tmp_path):
    """An output folder with the results of the suites "a" and "b/c"."""
    for name in ("a", "b/c"):
        shutil.copytree(finished_tables / "out" / "suite", tmp_path / "out" / name)
    return tmp_path / "out"


def test_pages_lead_back_to_the_overview_also_after_they_are_written_again(bench, out):
    assert bench("report", out / "a", "--out", out).code == 0
    assert not (out / "index.html").exists()  # one suite needs none
    assert BACK.format("../") not in (out / "a/index.html").read_text("utf-8")
    for command in (["--index", out], [out / "a", "--out", out]):
        assert bench("report", *command).code == 0
        for name, up in (("a", "../"), ("b/c", "../../")):
            assert (out / name / "index.html").read_text("utf-8").count(BACK.format(up)) == 1
    assert bench("report", out / "a", "--out", out, "--check").code == 0


def test_the_overview_does_not_replace_a_page_of_the_user(bench, out):
    (out / "index.html").write_text("mine")
    assert bench("report", out / "a", "--out", out).code == 0
    assert (out / "index.html").read_text() == "mine"


def test_the_overview_counts_a_claim_that_holds_with_a_caveat_and_shows_the_caveats(out):
    def claim(name, *states, **keys):
        cases = [{"state": state} for state in states]
        return {"name": name, "source": "paper", "text": name, "cases": cases} | keys

    claims = [
        claim("plain", "holds"),
        claim("assumed", "holds", "holds", caveat="decided by the assumed delay", fragile=True),
        claim("mixed", "holds", "not reproduced"),
    ]
    (out / "a/claims.json").write_text(json.dumps({"claims": claims}))
    text = "".join(Page(overview.index(out)).texts)
    assert "2 of 3 claims hold in all cases" in text
    assert "holds; decided by the assumed delay; settings uncertain" in text
    assert "Not reproduced means that" in text
