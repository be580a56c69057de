"""The page: hostile text is escaped, and the origin of the runs is shown."""

import re
import xml.etree.ElementTree as ET

import pytest
from pages import ONE_FIGURE, REPORT_FILES, Page, of

from teleport_bench.record import Record
from teleport_bench.report.build import build, terminal_summary
from teleport_bench.report.folders import open_report


@pytest.mark.usefixtures("undrawn")
def test_the_page_warns_of_runs_with_different_code_or_data(hand):
    suite, records = hand()
    for i, key in enumerate(records):
        content = records[key].model_dump()
        commit = "ab"[i % 2] * 40
        content["made"]["code"] = {"version": "1", "commit": commit, "dirty": i == 1}
        content["problem"]["data"] = {"name": "x", "sha256": str(content["spec"]["seed"])}
        records[key] = Record.model_validate(content)
    page = build(suite, records)[1]["index.html"].decode()
    for words in (
        "1 of 12 runs were made by code with uncommitted changes",
        "These runs read different versions of a data set of the same name.",
    ):
        assert words in page
    top, made = page.split('<h2 id="made.">')
    assert "The runs come from different commits" in top
    assert [(c * 12 in top, c * 12 in made) for c in "ab"] == [(False, True)] * 2


@pytest.mark.parametrize(
    ("code", "differing", "warns"),
    [
        ({"commit": None}, "version", True),
        ({"commit": "a" * 40, "dirty": False}, "version", False),
        ({"commit": "a" * 40, "dirty": True}, "version", False),
        ({"commit": "a" * 40, "dirty": True}, "sources", True),
    ],
)
@pytest.mark.usefixtures("undrawn")
def test_in_a_checkout_the_sources_count_and_not_the_version(hand, code, differing, warns):
    suite, records = hand()
    for i, key in enumerate(records):
        content = records[key].model_dump()
        content["made"]["code"] |= code | {differing: str(i)}
        records[key] = Record.model_validate(content)
    page = build(suite, records)[1]["index.html"].decode()
    assert ("different versions of the package" in page) == warns


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda c: c["made"]["code"].update(commit="b" * 40), "different commits"),
        (lambda c: c["made"]["code"].update(dirty=True), "with and without uncommitted changes"),
        (
            lambda c: c["made"]["code"].update(plugins={"mine.py": "1"}, own=[]),
            "versions of plugins",
        ),
        (lambda c: c["problem"].update(data={"name": "x", "sha256": "0"}), "versions of the data"),
    ],
)
@pytest.mark.usefixtures("undrawn")
def test_a_cell_with_seeds_of_different_origin_has_a_warning_in_every_form(hand, change, words):
    suite, records = hand()
    assert not any(
        "runs come from" in f.decode(errors="replace") for f in build(suite, records)[1].values()
    )
    key = next(key for key, record in records.items() if record.spec["seed"] == 1)
    content = records[key].model_dump()
    change(content)
    records[key] = Record.model_validate(content)
    tables, files = build(suite, records)
    assert words in " ".join(terminal_summary("T", tables, 1000))
    for name in ("tables/gap.md", "tables/gap.tex", "tables/gap.float.tex", "index.html"):
        assert words in files[name].decode()


@pytest.mark.usefixtures("undrawn")
def test_methods_from_different_commits_get_one_note(hand):
    suite, records = hand()
    for run in suite.planned():
        content = records[run.id].model_dump()
        content["made"]["code"]["commit"] = run.spec.algorithm["name"]
        records[run.id] = Record.model_validate(content)
    shown = " ".join(terminal_summary("T", build(suite, records)[0], 1000))
    assert shown.count("The runs come from different commits.") == 1


HOSTILE = '<script>alert("1")</script>"><img src=x onerror=alert(1)>&amp;{{ 7*7 }}'


LABEL = '"><script>alert(1)</script>'


def test_a_page_escapes_hostile_text(hand):
    def edit(source):
        source["title"] = source["about"] = HOSTILE
        source["method"][0]["label"] = LABEL
        source["table"][0]["caption"] = HOSTILE
        source["figure"] = [ONE_FIGURE | {"caption": HOSTILE}]

    suite, records = hand(of(LABEL, 4, 1, "failed"), edit=edit)
    _, files = build(suite, records)
    page = Page(files["index.html"].decode())
    *packed, own = page.scripts
    assert [bool(re.fullmatch(r"[\w+/=]+", text)) for text in packed] == [True] * 3
    assert HOSTILE not in own
    assert page.handlers == []
    assert page.tags.count("img") == 1
    text = "".join(page.texts)
    assert text.count(HOSTILE) >= 5  # title, heading, about, captions
    assert f"{LABEL}, n = 4, learning rate 0.1, seed 1" in text
    assert "alert" not in "".join(page.links)
    assert [source.partition(",")[0] for source in page.sources] == ["data:image/svg+xml"]
    root = ET.fromstring(files["figures/finals.svg"])
    assert not [e for e in root.iter() if e.tag.endswith("script")]


def test_a_page_needs_no_other_file(finished):
    folder = finished / "out" / "suite"
    page = Page((folder / "index.html").read_text())
    assert len(page.sources) == 2
    for source in page.sources:
        assert source.startswith("data:image/svg+xml,")
    assert re.search(r"plotly\.js v.* Copyright .* MIT license", "".join(page.texts))
    assert {"link", "iframe", "object", "embed"} & set(page.tags) == set()
    assert not re.search(r"url\(|@import", "".join(page.styles))
    assert {link[1:] for link in page.links if link[0] == "#"} <= set(page.ids)
    files = [link for link in page.links if link[0] != "#"]
    for link in files:
        assert re.fullmatch(r"runs.csv|(tables|figures)/[\w.-]+", link)
        assert (folder / link).is_file()
    assert sorted(set(files)) == sorted(set(REPORT_FILES) - {"index.html"})
    assert page.links.count("runs.csv") == 4  # an item each


def test_a_page_has_the_suite_the_settings_of_each_cell_and_the_environment(finished):
    folder = finished / "out" / "suite"
    text = "".join(Page((folder / "index.html").read_text()).texts)
    _, records = open_report(folder)
    assert '"eval_every": 4' in text
    assert '"weight_decay": 0.0' in text  # a default, filled in
    for record in records.values():
        assert f"Environment {record.made.environment['id']}" in text
    dates = [record.made.date for record in records.values()]
    assert f"Made from {min(dates)} to {max(dates)}." in text
    for label in ("D-SGD", "TELEPORTATION, k=1", "TELEPORTATION, k=2"):
        for n in (4, 6):
            assert f'"{label}, n = {n}": {{' in text


@pytest.mark.usefixtures("undrawn")
def test_a_page_lists_the_common_settings_of_an_item(hand):
    def edit(source):
        source["figure"] = [ONE_FIGURE | {"methods": ["D-SGD"]}]

    suite, records = hand(edit=edit)
    page = build(suite, records)[1]["index.html"].decode()
    blocks = re.findall(r"Settings of the runs shown</summary><pre>(.*?)</pre>", page, re.DOTALL)
    assert len(blocks) == 3  # a figure and two tables
    shared, differing = blocks[0].split("that differ between runs:")
    for line in ("algorithm.name = dsgd", "topology.name = ring", "lr = 0.1", "problem.dim = 5"):
        assert line in shared.splitlines()
    assert differing.split("\n")[1:] == ["nodes: 4, 6", "active: 4, 6", "seed: 0, 1"]
