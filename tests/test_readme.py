"""The README's code and commands work, and the pages on results have their numbers."""

from __future__ import annotations

import json
import re
import runpy
import tomllib
from pathlib import Path

import pandas as pd
import pytest
import torch
from quoted import assert_quoted

import teleport_bench as tb

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text("utf-8")
PAPER = "results/paper/README.md"

MACHINE = "intel-r-xeon-r-processor-2-00ghz-1-thread"  # of the rounds in docs/results/speed.md
OF_KERNELS = "amd-epyc-1-thread", "amd-epyc-2-threads"


def blocks(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", README, re.DOTALL)


def test_the_python_example_prints_what_the_readme_says(capsys: pytest.CaptureFixture[str]) -> None:
    _, _, example = blocks("python")
    exec(compile(example, "README.md", "exec"), {})
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == ["dsgd", "teleportation"]
    printed = re.findall(r"([\d.]+) %", README.partition(example)[2])[:2]
    assert float(printed[0]) + 5 < float(printed[1])
    for line, number in zip(lines, printed, strict=True):
        # the README has two digits, and processors round differently
        assert abs(float(line.split()[1]) - float(number)) < 1.5


def test_the_example_of_the_kernels_is_a_round_of_teleportation() -> None:
    example, _, _ = blocks("python")
    names: dict = {}
    torch.manual_seed(0)
    exec(compile(example, "README.md", "exec"), names)
    assert len(names["nodes"].active) == 4
    torch.testing.assert_close(names["model"].weight, torch.ones(1, 20), atol=0.05, rtol=0)


@pytest.mark.slow
def test_the_own_method_is_ranked_by_the_command_below_it(bench, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    _, plugin, _ = blocks("python")
    Path(plugin.splitlines()[0].removeprefix("# ")).write_text(plugin)
    (command,) = (block for block in blocks("sh") if "--plugin" in block)
    outcome = bench(*command.split()[1:])
    assert outcome.code == 0, outcome.err
    assert re.search(r"quadratic-v\d+ +\d+ of \d+", outcome.out)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["lazy.py", "out"]


def test_commands_that_write_new_results_keep_them_apart_and_none_wraps() -> None:
    commands = re.findall(r"teleport-bench (?:run|rank|kernels) [^`#\n]*", README)
    assert len(commands) >= 6
    assert [each for each in commands if "--out out" not in each and "--check" not in each] == []
    assert max(len(line) for block in blocks("sh") for line in block.splitlines()) <= 80


def test_the_suite_runs_and_its_step_sizes_are_enough(tmp_path: Path) -> None:
    (suite,) = blocks("toml")
    source = tomllib.loads(suite)
    runs = tb.run_suite(source, out=tmp_path).runs
    assert len(runs) == 2 * 2 * 2 * 2 * 3
    assert runs["lr"].between(*source["tune"]["lr"][::3], inclusive="neither").all()
    assert any(tmp_path.rglob("*.tex"))
    assert any(tmp_path.rglob("*.svg"))


def test_make_has_the_commands_in_the_readme() -> None:
    commands = re.findall(r"^python make\.py ([a-z-]+)", README, re.MULTILINE)
    assert commands == ["bench", "test"]
    assert set(commands) <= runpy.run_path(str(ROOT / "make.py"))["COMMANDS"].keys()


def test_the_number_of_methods_is_that_of_the_registry() -> None:
    modules = [(entry.replaces or entry).component.__module__ for entry in tb.ALGORITHMS]
    built_in = sum(module.startswith("teleport_bench.") for module in modules)
    assert_quoted("README.md", built_in - 2)


def test_the_speed_of_the_kernels_is_the_measured_one() -> None:
    cases = pd.read_csv(ROOT / f"results/kernels/{OF_KERNELS[0]}/benchmark.csv")
    cases = cases.query("dtype == 'float32' and graph in ('ring', 'exponential')")
    rounds = cases.query("op == 'sgd_mix' and params == 25_450 and who != 'teleport_kernels'")
    for of_method in (rounds["variant"].isna(), rounds["variant"] == "16 active"):
        leads = rounds[of_method]["times_ours"]
        assert len(leads) == 4 * 2
        assert_quoted("README.md", f"{leads.min():.1f} to {leads.max():.1f}")
    on_ring = cases[cases["variant"].isna()].query("graph == 'ring'")
    gossip = on_ring.query("op == 'gossip_mix' and who == 'teleport_kernels' and params == 250_000")
    assert_quoted("README.md", f"{gossip['times_copy'].item():.1f} times")


def test_the_sample_of_the_kernels_has_the_ratios_of_the_page_on_speed() -> None:
    cases = pd.read_csv(ROOT / f"results/kernels/{OF_KERNELS[0]}/benchmark.csv")
    cases = cases.query("rows == 64 and params == 25_450 and dtype == 'float32' and who == 'torch'")
    cases = cases[cases["variant"].isna() | (cases["variant"] == "teleport")]
    cases = cases.query("graph in ('ring', '-')")
    (sample,) = (block for block in blocks("text") if "torch / ours" in block)
    shown = [line.split()[-1].removeprefix("~") for line in sample.splitlines()[2:]]
    assert sorted(shown) == sorted(cases["times_ours"].map("{:.2f}".format))


def test_the_gains_of_the_optimisers_are_the_measured_ones() -> None:
    page = (ROOT / "docs/results/speed.md").read_text("utf-8")
    columns = ["Nodes.backward", "Nodes", "GossipSGD", "flat", "vmap"]
    for machine in OF_KERNELS:
        path = ROOT / f"results/kernels/{machine}/optimiser/benchmark.json"
        cases = pd.DataFrame(e["extra_info"] for e in json.loads(path.read_bytes())["benchmarks"])
        gains = cases.pivot_table("speedup", ["model", "nodes", "params"], "who")[columns]
        for (_, nodes, params), row in gains.iterrows():
            cells = " | ".join(_two_digits(str(gain)) for gain in row)
            assert f"| {nodes} | {params:,} | {cells} |" in page
        if machine == OF_KERNELS[0]:
            of_mlps = gains["Nodes.backward"].drop(["lenet", "resnet"], level="model")
            for readme in ("README.md", "kernels/README.md"):
                assert_quoted(readme, f"{of_mlps.min():.2g} to {of_mlps.max():.2g} times")


def test_the_largest_factors_compare_methods_on_the_same_graph() -> None:
    table = (ROOT / "results/paper/fig2/tables/claim-fewer-iterations.md").read_text()
    ring, base = (
        max(map(float, re.findall(rf"\| D-SGD, {graph} .*?×([\d.]+)", table)))
        for graph in ("ring", "Base-2")
    )
    assert_quoted(PAPER, f"{ring:.2g} times", f"{base:.2g} times")


def test_the_table_on_the_demo_follows_from_its_records() -> None:
    results = tb.load_results(ROOT / "results/demo")
    page = (ROOT / "docs/results/experiments.md").read_text("utf-8")
    methods = results.runs.query("nodes == 128").groupby("method")
    assert len(methods) == 5
    for method, runs in methods:
        name = f"{method}, ring" if method == "TELEPORTATION, k=8" else method
        of_time = runs[runs["budget"] == "66 s"]
        accuracy = 100 * of_time["test_accuracy_rows"]
        cell = f"{accuracy.mean():.1f} ± {accuracy.std():.1f}"
        assert re.search(rf"\| {name} \| [^|]+ \| {of_time['rounds'].mean():.0f} \| {cell}", page)


def test_the_accuracies_at_planned_times_follow_from_the_records() -> None:
    runs = tb.load_results(ROOT / "results/paper/fig4_equal_time").runs
    heterogeneous = runs[runs["problem.partition.alpha"] == 0.1]
    accuracy = heterogeneous.groupby(["method", "budget"])["test_accuracy_rows"]
    means = (100 * accuracy.mean()).map("{:.1f}".format)
    cells = (means + (100 * accuracy.std()).map(" ± {:.1f}".format)).unstack()
    assert cells.shape == (3, 3)
    for method, row in cells.iterrows():
        assert f"| {method} | {' | '.join(row)} |" in (ROOT / PAPER).read_text("utf-8")


def _fewest_iterations(suite: str) -> pd.DataFrame:
    """Return each method's best tuning run for each case and seed: it is tuned on itself."""
    trials = tb.load_results(ROOT / "results/paper" / suite).tuning
    arrived = trials[trials["censored"].eq(False)]
    case = [key for key in trials if key.startswith("problem.")]
    return arrived.pivot_table("rounds_to_target", [*case, "seed"], "method", "min")


def test_the_factors_of_runs_that_are_tuned_on_themselves() -> None:
    fewest = _fewest_iterations("fig2")
    factors = fewest["D-SGD, Base-2"] / fewest["TELEPORTATION, Base-2"]
    assert_quoted(PAPER, " and ".join(f"{each:.2g}" for each in factors[factors > 10]))

    fewest = _fewest_iterations("fig2_other_settings")
    assert fewest.notna().to_numpy().sum() == 24 * 3 * 2
    largest = (fewest["D-SGD, ring"] / fewest["TELEPORTATION, ring"]).max()
    assert_quoted(PAPER, f"{largest:.0f}")


def test_the_speed_of_each_kind_of_module_is_the_measured_one() -> None:
    cases = pd.read_csv(ROOT / f"results/rounds/{MACHINE}/benchmark.csv").query("kind == 'module'")
    factors = cases.set_index("model")["over_best"]
    assert_quoted("README.md", f"{factors['LeNet of our comparison']:.1f} times")
    assert_quoted("README.md", len(factors), f"{factors.min():.1f} to {factors.max():.1f}")


def test_the_page_on_speed_has_the_numbers_of_the_tables_that_it_links() -> None:
    page, results = (ROOT / "docs/results/speed.md").read_text("utf-8"), ROOT / "results"

    def rows(text: str) -> list[list[str]]:
        table = re.sub(r"[`~†]", "", text)
        return [_cells(line)[1:-1] for line in table.splitlines() if re.match(r"\| [^-:]", line)]

    def measured(name: str) -> list[list[str]]:
        return rows((results / name).read_text("utf-8"))

    rounds = measured(f"rounds/{MACHINE}/tables/updates.md")
    expected = [[row[0], row[2], row[3]] for row in rounds if row[1] == "64"]
    for machine in OF_KERNELS:
        expected += measured(f"kernels/{machine}/tables/rivals.md")
    tables = page.partition("## Mixing kernels")[2].partition("## Large experiments")[0]
    tables = re.sub(r"(?s)### (Without|Random).*?\n## ", "", tables)  # studies store no table
    shown = [row for row in rows(tables) if row[0] not in ("model", "op")]
    assert len(shown) >= 21
    rounded = [[_two_digits(cell) for cell in row] for row in expected]
    modules = measured(f"rounds/{MACHINE}/tables/modules.md")
    rounded += [[row[0], row[9], row[3], row[8], _two_digits(row[7])] for row in modules]
    assert [row for row in shown if row not in rounded] == []


def _cells(line: str) -> list[str]:
    return [cell.strip() for cell in line.split("|")]


def _two_digits(cell: str) -> str:
    """Round a number to two significant digits; leave other cells as they are."""
    if not re.fullmatch(r"[\d,.]+", cell):
        return cell
    number = float(cell.replace(",", ""))
    rounded = float(f"{number:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:#.2g}"
