"""The page in a browser: what can be clicked works, and what is shown can be read."""

from __future__ import annotations

import html
import json
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pages import ONE_FIGURE

from teleport_bench.report.build import build

NAMES = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable", "chrome")
PROGRAM = next((path for name in NAMES if (path := shutil.which(name))), "")
pytestmark = pytest.mark.skipif(not PROGRAM, reason="no Chromium or Chrome on this machine")

LISTEN = "<script>const errors = []; onerror = (text) => errors.push(text)</script>"
ANSWER = """<script>(async () => {%s})().catch((error) => errors.push(String(error)))
  .then((value) => parent.postMessage(JSON.stringify([value ?? null, errors]), "*"))</script>"""
FRAME = """<iframe src="page.html%s" width="%d" height="900"></iframe>
<script>onmessage = (event) => { document.documentElement.textContent = event.data }</script>"""
"""A frame may be narrower than any window."""


@pytest.fixture
def ask(finished: Path, tmp_path: Path) -> Callable[..., Any]:
    """Open a page, by default that of a finished suite, at an anchor, run the body of a function in
    it, and return its value, as JSON has it."""

    def ask(script: str, anchor: str = "", width: int = 1280, *flags: str, page: str = "") -> Any:
        text = page or (finished / "out" / "suite" / "index.html").read_text("utf-8")
        text = text.replace("<head>", f"<head>{LISTEN}").replace("</body>", ANSWER % script)
        (tmp_path / "page.html").write_text(text, "utf-8")
        (tmp_path / "frame.html").write_text(FRAME % (anchor, width))
        options = ["--headless=new", "--no-sandbox", "--disable-gpu", "--window-size=1300,1000"]
        options += [f"--user-data-dir={tmp_path}/user", "--virtual-time-budget=9000", "--dump-dom"]
        address = (tmp_path / "frame.html").as_uri()
        done = subprocess.run([PROGRAM, *options, *flags, address], capture_output=True, check=True)
        answer = re.search(r"<html>(.*)</html>", done.stdout.decode(), re.DOTALL)
        assert answer, done
        value, errors = json.loads(html.unescape(answer[1]))
        assert errors == []
        return value

    return ask


def test_choices_change_the_figure_and_are_kept_in_the_address(
    ask: Callable[..., Any],
) -> None:
    axes, changed, cells, query = ask("""
        const figure = document.querySelector("#curves"), panels = figure.querySelector(".panels");
        const first = panels.innerHTML, select = figure.querySelector("select");
        select.value = "gradients";
        select.dispatchEvent(new Event("change"));
        figure.querySelector(".legend button").click();
        document.querySelector("[data-name=gap] th:nth-child(2) button").click();
        const cells = [...document.querySelectorAll("[data-name=gap] td:nth-child(2)")];
        return [[...select.options].map((o) => o.value), panels.innerHTML !== first,
          cells.map((c) => parseFloat(c.textContent)), location.hash.split("?")[1]];
    """)
    assert {"rounds", "epochs", "gradients", "bytes_total", "time", "seconds"} <= set(axes)
    assert changed
    assert cells == sorted(cells)
    assert set(query.split("&")) == {"curves.x=gradients", "curves.off=0", "gap.sort=1"}
    script = """
        const figure = document.querySelector("#curves");
        return [figure.querySelector("select").value,
          figure.querySelector(".legend button").ariaPressed,
          Math.abs(figure.getBoundingClientRect().top) < 200];
    """
    assert ask(script, f"#curves?{query}") == ["gradients", "false", True]


def test_a_third_click_on_a_heading_restores_the_order(ask: Callable[..., Any]) -> None:
    shown = ask("""
        return Array.from({ length: 7 }, () => {
          const cells = [...document.querySelectorAll("[data-name=gap] td:first-child")];
          document.querySelector("[data-name=gap] th button").click();
          return cells.map((c) => c.textContent);
        });
    """)
    assert shown[0] == shown[3] == shown[6]
    assert shown[1] == shown[4] == sorted(shown[0]) != shown[2] == shown[5]


def test_pointing_at_a_figure_shows_the_values_of_all_methods(ask: Callable[..., Any]) -> None:
    tip = ask("""
        const svg = document.querySelector("#curves .panel svg"), box = svg.getBoundingClientRect();
        svg.dispatchEvent(new PointerEvent("pointermove", { clientX: box.left + box.width / 2 }));
        return document.querySelector("#curves .tip:not([hidden])").innerText;
    """)
    assert tip.startswith("4 rounds")
    assert tip.count("[") == 3  # methods, each with its range over seeds


@pytest.mark.usefixtures("undrawn")
def test_a_figure_names_diverged_runs_and_draws_no_line_across_them(ask, hand):
    def edit(source):
        source["grid"] = {"nodes": [4, 6, 8, 10], "topology": ["ring", "star"], "seed": [0]}
        source["method"] = [{"algorithm": "dsgd", "label": "D-SGD"}]
        source["table"] = []
        source["figure"] = [ONE_FIGURE | {"x": "nodes", "columns": ["topology"]}]

    def score(run):
        return "diverged" if run.spec.nodes == 6 or run.spec.topology["name"] == "star" else 1.0

    script = """
        return [...document.querySelectorAll(".panel")].map((panel) => [
          panel.querySelector("path")?.getAttribute("d").replace(/[^ML]/g, ""),
          [...panel.querySelectorAll("p")].map((note) => note.textContent)]);
    """
    _, files = build(*hand(score, edit=edit))
    ring, star = ask(script, page=files["index.html"].decode())
    assert ring == ["MML", ["D-SGD, n = 6: 1 of 1 diverged"]]
    assert star == [None, [f"D-SGD, n = {n}: 1 of 1 diverged" for n in (4, 6, 8, 10)]]


def test_a_table_is_copied_with_the_content_of_its_files(
    ask: Callable[..., Any], finished: Path
) -> None:
    copied = ask("""
        const copied = [];
        navigator.clipboard.writeText = async (text) => { copied.push(text) };
        document.querySelectorAll("[data-name=gap] + .controls button").forEach((b) => b.click());
        return copied;
    """)
    tables = finished / "out" / "suite" / "tables"
    assert copied == [(tables / f"gap.{form}").read_text("utf-8") for form in ("tex", "csv")]


UNREADABLE = """
[...document.querySelectorAll('body *:not(svg *)')].filter((e) => {
  const own = [...e.childNodes].some((n) => n.nodeType === 3 && n.textContent.trim());
  return own && e.checkVisibility() && !e.closest('script, style');
}).flatMap((e) => {
  const parts = (text) => text.match(/[\\d.]+/g).map(Number);
  const light = (rgb) => rgb.slice(0, 3).map((v) => v / 255)
    .map((v) => (v <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4))
    .reduce((sum, v, i) => sum + v * [0.2126, 0.7152, 0.0722][i], 0);
  let behind = e;
  while (behind && parts(getComputedStyle(behind).backgroundColor)[3] === 0) {
    behind = behind.parentElement;
  }
  const back = behind ? parts(getComputedStyle(behind).backgroundColor) : [255, 255, 255];
  const [a, b] = [light(parts(getComputedStyle(e).color)), light(back)].sort((x, y) => y - x);
  return (a + 0.05) / (b + 0.05) < 4.5 ? [e.outerHTML.slice(0, 200)] : [];
})
"""
"""Elements whose text has a contrast below 4.5 (WCAG AA)."""

UNNAMED = """
[...document.querySelectorAll('button, select, input, img, a, svg[role=img], nav, [role=group]')]
  .filter((e) => !(e.ariaLabel || e.getAttribute('alt') || e.innerText?.trim()
    || e.textContent.trim() || e.labels?.[0]?.innerText.trim()))
  .map((e) => e.outerHTML.slice(0, 200))
"""
REPEATED = (
    "[...document.querySelectorAll('[id]')].map(e => e.id).filter((id, i, a) => a.indexOf(id) < i)"
)


@pytest.mark.parametrize("dark", [False, True])
def test_a_page_is_readable_on_a_phone_without_sideways_scrolling(
    ask: Callable[..., Any], dark: bool
) -> None:
    script = f"""
        const page = document.documentElement, back = getComputedStyle(document.body);
        return [page.scrollWidth <= page.clientWidth, back.backgroundColor,
          {UNREADABLE}, {UNNAMED}, {REPEATED}];
    """
    fits, back, *found = ask(script, "", 390, *["--force-dark-mode"] * dark)
    assert fits
    assert (back == "rgb(255, 255, 255)") != dark
    assert found == [[], [], []]
