"""The README's code and commands work, and the pages on results have their numbers."""

from __future__ import annotations

import json
import re
import runpy
import tomllib
from pathlib import Path

import matplotlib.pyplot as plt
import pandas as pd
import pytest
import torch
from quoted import assert_quoted

import teleport_bench as tb

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text("utf-8")
PAPER, SPEED = "results/paper/README.md", "docs/results/speed.md"

MACHINE = "intel-r-xeon-r-processor-2-00ghz-1-thread"  # of the rounds in docs/results/speed.md
OF_KERNELS = "amd-epyc-1-thread", "amd-epyc-2-threads"
OF_HARD_SHAPES = "amd-epyc-avx2-1-thread", "amd-epyc-avx2-2-threads"


def blocks(language: str, page: str = README) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", page, re.DOTALL)


def test_the_python_example_prints_what_the_guide_says(capsys: pytest.CaptureFixture[str]) -> None:
    guide = (ROOT / "docs/guides/run.md").read_text("utf-8")
    example = blocks("python", guide)[0]
    names: dict = {}
    exec(compile(example, "run.md", "exec"), names)
    plt.close(names["axes"].figure)
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == ["dsgd", "teleportation"]
    printed = re.findall(r"([\d.]+) %", guide.partition(example)[2])[:2]
    assert float(printed[0]) + 5 < float(printed[1])
    for line, number in zip(lines, printed, strict=True):
        # the guide has two digits, and processors round differently
        assert abs(float(line.split()[1]) - float(number)) < 1.5


def test_the_example_of_the_kernels_is_a_round_of_teleportation() -> None:
    _, example = blocks("python")
    names: dict = {}
    torch.manual_seed(0)
    exec(compile(example, "README.md", "exec"), names)
    assert len(names["nodes"].active) == 4
    torch.testing.assert_close(names["model"].weight, torch.ones(1, 20), atol=0.05, rtol=0)


@pytest.mark.slow
def test_the_own_method_is_ranked_by_the_command_below_it(bench, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    plugin, _ = blocks("python")
    Path(plugin.splitlines()[0].removeprefix("# ")).write_text(plugin)
    (command,) = (block for block in blocks("sh") if "--plugin" in block)
    outcome = bench(*command.split()[1:])
    assert outcome.code == 0, outcome.err
    assert re.search(r"quadratic-v\d+ +\d+ of \d+", outcome.out)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["lazy.py", "out"]


def test_commands_that_write_new_results_keep_them_apart_and_none_wraps() -> None:
    commands = re.findall(r"teleport-bench (?:run|rank|kernels) [^`#\n]*", README)
    assert len(commands) >= 4
    assert [each for each in commands if "--out out" not in each and "--check" not in each] == []
    assert max(len(line) for block in blocks("sh") for line in block.splitlines()) <= 80


def test_the_suite_runs_and_its_step_sizes_are_enough(tmp_path: Path) -> None:
    (suite,) = blocks("toml", (ROOT / "docs/tutorial.md").read_text("utf-8"))
    source = tomllib.loads(suite)
    runs = tb.run_suite(source, out=tmp_path).runs
    assert len(runs) == 2 * 2 * 2 * 2 * 3
    assert runs["lr"].between(*source["tune"]["lr"][::3], inclusive="neither").all()
    assert any(tmp_path.rglob("*.tex"))
    assert any(tmp_path.rglob("*.svg"))


@pytest.mark.slow
def test_the_first_comparison_prints_and_writes_what_the_readme_says(bench, tmp_path: Path) -> None:
    outcome = bench("run", "versus/quick", "--device", "cpu", "--out", tmp_path / "out")
    assert outcome.code == 0, outcome.err
    heading, ring, base, _ = blocks("text")[0].splitlines()
    printed = " ".join(outcome.out.split())
    # processors round differently, which can move the numbers and the close cases on Base-2
    assert f"{heading} ring: ahead in " in printed
    assert ring.split()[:2] == ["ring:", "ahead"]
    assert base.split()[0] in printed
    (page,) = re.findall(r"`(out/\S+\.html)`", README)
    written = {path.suffix for path in (tmp_path / page).parent.rglob("*")}
    assert written >= {".html", ".md", ".csv", ".tex", ".svg", ".png", ".pdf"}


def test_the_bibtex_entries_have_the_titles_and_authors_of_the_citation_file() -> None:
    (entries,) = blocks("bibtex")
    citation = (ROOT / "CITATION.cff").read_text("utf-8")
    names = re.findall(r'(?:title|-names|- name): "?([^"\n]+)', citation)
    assert len(names) == 7
    assert [name for name in names if name not in entries] == []
    assert entries.count("{") == entries.count("}")


def test_each_item_of_the_paper_is_a_file_of_the_suite_beside_it() -> None:
    page = (ROOT / PAPER).read_text("utf-8")
    items = re.findall(r"^\| [^|]+ \| `(paper/\w+)` \| `(\S+)\.\w+` \|", page, re.MULTILINE)
    assert len(items) == 6
    for suite, item in items:
        assert (ROOT / "results" / suite / f"{item}.csv").is_file()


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
        assert_quoted(SPEED, f"{leads.min():.1f} to {leads.max():.1f}")
    on_ring = cases[cases["variant"].isna()].query("graph == 'ring'")
    gossip = on_ring.query("op == 'gossip_mix' and who == 'teleport_kernels' and params == 250_000")
    assert_quoted(SPEED, f"{gossip['times_copy'].item():.1f} times")


def test_the_sample_of_the_kernels_is_the_measured_one() -> None:
    cases = _table(f"results/kernels/{OF_HARD_SHAPES[0]}/tables/times.md")
    cases = cases[cases.pop("shape") == "64 x 25,450"]
    (sample,) = (block for block in blocks("text") if "torch /" in block)
    shown = [line.replace("~", "").split() for line in sample.splitlines()[3:]]
    assert shown == [" ".join(row).split() for row in cases.to_numpy()]


def test_the_gains_of_the_optimisers_are_the_measured_ones() -> None:
    columns = ["Nodes.backward", "Nodes", "GossipSGD", "flat", "vmap"]
    results = "results/kernels/README.md"
    for machine, page in zip(OF_KERNELS, ("kernels/README.md", results), strict=True):
        path = ROOT / f"results/kernels/{machine}/optimiser/benchmark.json"
        cases = pd.DataFrame(e["extra_info"] for e in json.loads(path.read_bytes())["benchmarks"])
        gains = cases.pivot_table("speedup", ["model", "nodes", "params"], "who")[columns]
        of_mlps = gains["Nodes.backward"].drop(["lenet", "resnet"], level="model")
        assert_quoted(page, f"{of_mlps.min():.2g} to {of_mlps.max():.2g} times")
        if machine == OF_KERNELS[0]:
            for (_, nodes, params), row in gains.iterrows():
                cells = " | ".join(_two_digits(str(gain)) for gain in row)
                assert f"| {nodes} | {params:,} | {cells} |" in (ROOT / results).read_text("utf-8")


def test_the_largest_factors_compare_methods_on_the_same_graph() -> None:
    table = (ROOT / "results/paper/fig2/tables/claim-fewer-iterations.md").read_text()
    ring, base = (
        max(map(float, re.findall(rf"\| D-SGD, {graph} .*?×([\d.]+)", table)))
        for graph in ("ring", "Base-2")
    )
    assert_quoted(PAPER, f"{ring:.2g} times", f"{base:.2g} times")


def test_teleportation_is_as_close_to_fedavg_as_the_page_says() -> None:
    runs = tb.load_results(ROOT / "results/demo").runs
    runs = runs.assign(is_timed=runs["budget"] == "66 s")
    accuracy = 100 * runs.pivot_table("test_accuracy_rows", ["is_timed", "nodes"], "method")
    leads = accuracy.filter(like="TELEPORTATION").sub(accuracy["FedAvg, 8 clients"], axis=0)
    assert (leads.loc[False].abs() < 0.5).all(axis=None)
    assert (leads.loc[True, 128] < 0).all()
    assert_quoted("docs/results/experiments.md", "within half a point", "128 nodes")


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
    assert_quoted(SPEED, f"{factors['LeNet of our comparison']:.1f} times")
    assert_quoted(SPEED, len(factors), f"{factors.min():.1f} to {factors.max():.1f}")


def test_the_page_on_speed_has_every_hard_shape_on_which_torch_wins() -> None:
    cases = pd.concat(_table(f"results/kernels/{each}/tables/times.md") for each in OF_HARD_SHAPES)
    gains = pd.to_numeric(cases["torch / ours"]).groupby([cases["shape"], cases["op"]])
    losses = [
        [shape.replace("x", "×"), op, f"{each.min():.2f} to {each.max():.2f}"]
        for (shape, op), each in gains
        if each.min() < 1
    ]
    shown = [row[:3] for row in _rows(SPEED) if row[1] in set(cases["op"])]
    assert sorted(shown) == sorted(losses)


def test_the_page_on_speed_lists_every_module_that_is_slower_than_torch() -> None:
    modules = _table(f"results/rounds/{MACHINE}/tables/modules.md")
    slower = modules[pd.to_numeric(modules["over the best"]) < 1]
    columns = ["module", "parameters", "computed in", "best", "over the best"]
    shown = [row for row in _rows(SPEED) if len(row) == 5 and row[0] in set(modules["module"])]
    assert sorted(shown) == sorted(slower[columns].to_numpy().tolist())


@pytest.mark.parametrize("model", ["logistic regression", "MLP 64-64-10"])
def test_the_slowdown_of_tiny_models_without_a_compiler_is_the_measured_one(model: str) -> None:
    rounds = _table(f"results/rounds/{MACHINE}/tables/updates.md")
    factors = pd.to_numeric(rounds[rounds["model"] == model]["over torch"])
    assert_quoted(SPEED, f"{factors.min():.0f} to {factors.max():.0f} times")


def _rows(page: str) -> list[list[str]]:
    """Return the cells of all tables of a Markdown file, without marks such as ~."""
    text = re.sub(r"[`~†]", "", (ROOT / page).read_text("utf-8"))
    lines = (line for line in text.splitlines() if re.match(r"\| [^-:]", line))
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]


def _table(page: str) -> pd.DataFrame:
    headings, *rows = _rows(page)
    return pd.DataFrame(rows, columns=headings)


def _two_digits(cell: str) -> str:
    """Round a number to two significant digits; leave other cells as they are."""
    if not re.fullmatch(r"[\d,.]+", cell):
        return cell
    number = float(cell.replace(",", ""))
    rounded = float(f"{number:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:#.2g}"
