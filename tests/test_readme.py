"""The README's code and commands work, and its tables have the numbers of the results."""

from __future__ import annotations

import json
import re
import runpy
from pathlib import Path

import pandas as pd
import pytest

import teleport_bench as tb

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text()

# the machines that docs/performance.md is about
MACHINE = "amd-epyc-2-threads"
MACHINE_OF_KERNELS = "amd-epyc-2-threads"


def blocks(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", README, re.DOTALL)


def test_the_python_example_prints_what_the_readme_says(capsys: pytest.CaptureFixture[str]) -> None:
    (example,) = blocks("python")
    exec(compile(example, "README.md", "exec"), {})
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == ["dsgd", "teleportation"]
    printed = re.findall(r"prints about (\S+) for D-SGD and (\S+) for TELEPORTATION", README)[0]
    assert float(printed[0]) + 0.05 < float(printed[1])
    for line, number in zip(lines, printed, strict=True):
        # the README has two digits, and processors round differently
        assert abs(float(line.split()[1]) - float(number)) < 0.015


def test_make_has_the_commands_in_the_readme() -> None:
    commands = re.findall(r"^python make\.py ([a-z-]+)", README, re.MULTILINE)
    assert commands == ["bench", "test"]
    assert set(commands) <= runpy.run_path(str(ROOT / "make.py"))["COMMANDS"].keys()


def test_the_verdicts_follow_from_the_records() -> None:
    """Each verdict is a link to the suite's table of claims; the link's title is the name of the
    claim."""
    verdicts = re.findall(r'\[([a-z0-9, ]+)\]\((\S+)/tables/claims\.md "(\S+)"\)', README)
    assert len(verdicts) >= 4
    for verdict, folder, name in verdicts:
        claims = json.loads((ROOT / folder / "claims.json").read_text())["claims"]
        (claim,) = (claim for claim in claims if claim["name"] == name)
        assert verdict == claim["verdict"].partition(";")[0], (folder, name)


def test_the_number_of_methods_is_that_of_the_registry() -> None:
    assert f"and {len(tb.ALGORITHMS.names()) - 2} related methods" in README


def test_the_numbers_are_the_measured_ones() -> None:
    updates = (ROOT / f"results/rounds/{MACHINE}/tables/updates.md").read_text()
    rows = [cells for cells in map(_cells, updates.splitlines()) if cells[2:4] == ["64", "D-SGD"]]
    assert _range_of_factors([row[8] for row in rows]) in " ".join(README.split())


def test_the_largest_factors_compare_methods_on_the_same_graph() -> None:
    table = (ROOT / "results/paper/fig2/tables/claim-fewer-iterations.md").read_text()
    ring, base = (
        max(map(float, re.findall(rf"\| D-SGD, {graph} .*?×([\d.]+)", table)))
        for graph in ("ring", "Base-2")
    )
    assert f"up to {ring:.2g} times fewer iterations than D-SGD on the ring" in README
    assert f"up to {base:.2g} times fewer on Base-2" in README


def test_the_tables_on_the_demo_follow_from_its_records() -> None:
    results = tb.load_results(ROOT / "results/demo")
    page = (ROOT / "results/demo/README.md").read_text()
    methods = results.runs.query("nodes == 128").groupby("method")
    assert len(methods) == 5
    for method, runs in methods:
        name = f"{method}, ring" if method == "TELEPORTATION, k=8" else method
        of_rounds, of_time = (runs[runs["budget"] == budget] for budget in (500, "66 s"))
        first, second = (
            f"{accuracy.mean():.3f} ± {accuracy.std():.3f}"
            for accuracy in (of_rounds["test_accuracy_rows"], of_time["test_accuracy_rows"])
        )
        assert f"| {name} | {first} | {second} |" in README
        assert re.search(rf"\| {name} \| [^|]+ \| {of_time['rounds'].mean():.0f} \| {second}", page)


def test_the_accuracies_at_planned_times_follow_from_the_records() -> None:
    runs = tb.load_results(ROOT / "results/paper/fig4_equal_time").runs
    heterogeneous = runs[runs["problem.partition.alpha"] == 0.1]
    accuracy = heterogeneous.groupby(["method", "budget"])["test_accuracy_rows"]
    means = accuracy.mean().map("{:.3f}".format)
    cells = (means + accuracy.std().map(" ± {:.3f}".format)).unstack()
    assert cells.shape == (3, 3)
    page = (ROOT / "results/paper/README.md").read_text()
    for method, row in cells.iterrows():
        assert f"| {method} | {' | '.join(row)} |" in page
    base, ring, teleportation = means.unstack()["0.65 s"]
    assert f"it has {teleportation}, and D-SGD {ring} on the ring and {base} on Base-2" in README


def _fewest_iterations(suite: str) -> pd.DataFrame:
    """Return each method's best tuning run for each case and seed: it is tuned on itself."""
    trials = tb.load_results(ROOT / "results/paper" / suite).tuning
    arrived = trials[trials["censored"].eq(False)]
    case = [key for key in trials if key.startswith("problem.")]
    return arrived.pivot_table("rounds_to_target", [*case, "seed"], "method", "min")


@pytest.mark.extended
def test_the_factors_of_runs_that_are_tuned_on_themselves() -> None:
    page = " ".join((ROOT / "results/paper/README.md").read_text().split())
    fewest = _fewest_iterations("fig2")
    factors = fewest["D-SGD, Base-2"] / fewest["TELEPORTATION, Base-2"]
    for row in (fewest["D-SGD, Base-2"], fewest["TELEPORTATION, Base-2"], factors):
        assert " | ".join(f"{value:.2g}" for value in row.loc[0, 0]) in page
    first, second = factors[factors >= 10]
    assert f"{first:.0f} and {second:.0f} in two of five seeds" in README

    fewest = _fewest_iterations("fig2_other_settings")
    assert fewest.notna().to_numpy().sum() == 24 * 3 * 2
    largest = (fewest["D-SGD, ring"] / fewest["TELEPORTATION, ring"]).max()
    assert f"{largest:.0f} if each run is tuned on itself" in page


def test_the_speed_of_each_kind_of_module_is_the_measured_one() -> None:
    lines = (ROOT / "results/rounds/field_models.md").read_text().splitlines()[2:]
    factors: dict[str, list[str]] = {"C++": [], "torch": []}
    for cells in map(_cells, lines):
        factors["C++" if cells[5] == "C++" else "torch"].append(cells[7])
    for engine, of_kind in factors.items():
        assert (
            f"| {engine} | {min(of_kind, key=float)} to {max(of_kind, key=float)} times |" in README
        )


def test_the_page_on_performance_has_the_numbers_of_the_tables_that_it_links() -> None:
    page, results = (ROOT / "docs/performance.md").read_text(), ROOT / "results"

    def rows(text: str) -> list[list[str]]:
        table = re.sub(r"[`~]", "", text)
        return [_cells(line)[1:-1] for line in table.splitlines() if re.match(r"\| [^-:]", line)]

    def measured(name: str) -> list[list[str]]:
        return rows((results / name).read_text())

    rounds = measured(f"rounds/{MACHINE}/tables/updates.md")
    copies = measured(f"kernels/{MACHINE_OF_KERNELS}/tables/times-a-copy.md")
    on = {(row[0], row[1]): row for row in copies if row[2] == "float32"}
    expected = [[row[0], row[2], row[3], *row[7:9]] for row in rounds if row[1] == "64"]
    expected += [
        [op, row[3], row[5], on[op, "exponential"][5]]
        for (op, graph), row in on.items()
        if graph == "ring"
    ]
    expected += [[row[0], *row[3:]] for row in measured(f"rounds/{MACHINE}/tables/modules.md")]
    shown = [row for row in rows(page) if row[0] not in ("model", "module", "op")]
    assert len(shown) >= 21
    rounded = [[_two_digits(cell) for cell in row] for row in expected]
    for name in ("field_models", "methods", "convolutions", "gpt"):
        rounded += measured(f"rounds/{name}.md")
    assert [row for row in shown if row not in rounded] == []


def _cells(line: str) -> list[str]:
    return [cell.strip() for cell in line.split("|")]


def _two_digits(cell: str) -> str:
    """Round a number to two significant digits; leave other cells as they are."""
    if not re.fullmatch(r"[\d,.]+", cell):
        return cell
    number = float(cell.replace(",", ""))
    rounded = float(f"{number:.2g}")
    if rounded == number and number < 10:
        return cell
    return f"{rounded:,.10g}"


def _range_of_factors(cells: list[str]) -> str:
    """Return the range of a table's speed-ups in the README's words, such as "2 to 30 times"."""
    factors = sorted((cell.lstrip("~") for cell in cells), key=float)
    return f"{_two_digits(factors[0])} to {_two_digits(factors[-1])} times"
