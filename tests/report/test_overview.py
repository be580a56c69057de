"""The overview of a folder: it is written with the reports, and agrees with their verdicts."""

import json
import shutil
from pathlib import Path

import pytest
from pages import Page, page_data

from teleport_bench.report import overview

RESULTS = Path(__file__).parents[2] / "results"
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
        claim("ours", "open", source="assumed"),
    ]
    (out / "a/claims.json").write_text(json.dumps({"claims": claims}))
    text = "".join(Page(overview.index(out)).texts)
    assert "The paper's claims: 2 of 3 hold in all cases. Our own claims: 0 of 1 hold" in text
    assert "Of 3 claims, 2 hold in all cases and 1 is not reproduced in some or all cases." in text
    assert "Takezawa" not in text  # this suite may be about any paper
    assert "holds; decided by the assumed delay; settings uncertain" in text
    assert "Not reproduced means that" in text


def test_the_overview_names_the_paper_of_the_built_in_suites(tmp_path):
    (place := tmp_path / "paper" / "fig2").mkdir(parents=True)
    for name in ("suite.json", "claims.json"):
        shutil.copy(RESULTS / "paper" / "fig2" / name, place)
    text = "".join(Page(overview.index(tmp_path)).texts)
    assert "Scalable Decentralized Learning with Teleportation (Takezawa and Stich" in text
    assert "Of 3 claims, 1 holds in all cases" in text


@pytest.mark.usefixtures("undrawn")
def test_in_a_new_clone_the_overview_leads_to_the_leaderboard_and_the_benchmarks(bench, tmp_path):
    places = [
        min(RESULTS.glob(f"{name}/*/benchmark.json")).parent for name in ("kernels", "rounds")
    ]
    names = ["leaderboard", *(place.relative_to(RESULTS).as_posix() for place in places)]
    for name in names:
        shutil.copytree(RESULTS / name, tmp_path / name, ignore=shutil.ignore_patterns("*.html"))
    assert bench("report", "--index", tmp_path).code == 0
    links = Page((tmp_path / "index.html").read_text("utf-8")).links
    assert links == [f"{name}/index.html" for name in names]
    for name, chart in zip(names[1:], ("step-and-mixing", "updates"), strict=True):
        page = (tmp_path / name / "index.html").read_text("utf-8")
        assert BACK.format("../../") in page
        assert "times as fast in the median of" in page
        assert chart in page_data(page)["charts"]
        assert all((tmp_path / name / link.partition("#")[0]).exists() for link in Page(page).links)
