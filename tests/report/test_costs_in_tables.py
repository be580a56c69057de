"""A table states what each side paid, and the best baseline that a pattern stands for."""

import pytest
from compared import GAP, A, B, cells_of, results_of, table_of

import teleport_bench as tb
from teleport_bench.analysis.tune import tuned_runs
from teleport_bench.record.corrections import LATEST
from teleport_bench.report.items.tables import build_table
from teleport_bench.report.results import Results
from teleport_bench.report.table import Difference

COSTS = {"values": [GAP, "gradients", "bytes_total"], "best": None}


@pytest.fixture
def paid(make_record):
    """Tabulate a suite in which a run takes 40 gradients and `size` bytes for each active node."""

    def paid(table, size=2.5e8, spread=0.0, **keys):
        def record(spec, *status, **finals):
            made = make_record(spec, *status, **finals)
            sent = size * spec.n_active**2 * (1 + spread * spec.seed / spec.n_active)
            costs = {"gradients": 40 * spec.n_active, "bytes_total": sent}
            ends = {
                name: [0] * (len(made.curves[GAP]) - 1) + [cost] for name, cost in costs.items()
            }
            made.made.code["corrections"] = LATEST  # or its bytes would be counted again
            return made.model_copy(update={"curves": {**made.curves, **ends}})

        return table_of(results_of(record, table=COSTS | table, score=lambda s: s.n_active, **keys))

    return paid


def test_exact_costs_have_no_spread_and_the_verdict_names_them(paid):
    table = paid({})
    assert [row[2:] for row in table.format_cells()] == [
        ["80", "1"],
        ["160", "4"],
        ["×0.5", "×0.25"],
    ]
    assert table.format_cells()[0][1] == "2 ± 0"  # a result keeps its spread
    assert table.columns[-1] == "GB sent, all nodes"
    assert table.to_frame()["bytes_total_mean"].tolist() == pytest.approx([1e9, 4e9, 0.25])
    words = "ahead by a factor of 2.0, with 50 % of the gradients and 25 % of the bytes"
    assert table.headline == f"A against B: {words}"


@pytest.mark.parametrize("form", [{}, {"scale": {"bytes_total": 1e-9}, "format": "{:.2f}"}])
@pytest.mark.parametrize(("spread", "is_shown"), [(1e-6, False), (0.1, True)])
def test_a_cost_has_a_spread_and_an_interval_if_its_digits_show_them(paid, form, spread, is_shown):
    own, _, ratio = (row[-1] for row in paid(form, spread=spread).format_cells())
    assert ("±" in own, "[" in ratio) == (is_shown, is_shown)


def test_a_verdict_gives_the_range_of_its_costs(paid):
    table = paid({"difference": ["B", "A"]}, grid={"nodes": [2, 3, 4, 5, 6, 7, 8]})
    assert table.headline.endswith("; with 1 to 4 times the gradients and 1 to 16 times the bytes")
    assert paid({}, grid={"nodes": [2]}).headline.endswith("with equal gradients and equal bytes")


@pytest.mark.parametrize("layout", [{}, {"difference": []}, {"pivot": "nodes"}])
def test_bytes_have_their_unit_and_gradients_their_scale_in_every_layout(paid, layout):
    scale = {"bytes_total": 1e-6, "gradients": 1e-3}
    table = paid(layout | {"scale": scale, "format": {"gradients": "{:.3f}"}})
    assert {"0.160", "4,000"} <= {*table.format_cells()[1]}
    for text in (table.markdown(), table.latex_float(), table.html()):
        assert "MB sent, all nodes" in text
        assert "1e-06" not in text


def test_the_gradients_of_a_table_of_details_obey_their_scale_unasked(paid):
    table = paid({"values": [GAP], "difference": [], "scale": {"gradients": 1e-3}})
    assert table.format_cells()[1][table.keys.index("gradients")] == "0.16"


def test_a_caption_only_states_the_scales_that_its_columns_need(paid):
    scaled = {"scale": {"gradients": 1e-3}}
    assert "times 0.001" in paid(scaled).caption
    assert "0.001" not in paid(scaled | {"columns": ["method", GAP]}).markdown()
    renamed = [paid({"caption": "C", "rename": {"bytes_total": h}}) for h in ("sent", "GB sent")]
    assert ["are in GB." in table.markdown() for table in renamed] == [True, False]


@pytest.mark.parametrize("layout", [{}, {"difference": []}, {"pivot": "nodes"}])
def test_rows_with_different_k_never_look_alike(make_record, layout):
    method = {"algorithm": "teleportation", "label": "A", "grid": {"active": [2, 3]}}
    table = table_of(results_of(make_record, [method, B], layout, score=lambda _: 1.0))
    rows = [tuple(row[: table.keys.index("method") + 3]) for row in table.format_cells()]
    assert len({*rows}) == len(rows)


@pytest.fixture
def tuned(make_record):
    """Tabulate a tuned suite; `of_tuning` and `reported` give a spec its gap, or None."""

    def tuned(methods, table, of_tuning, reported, grid=None, **tune):
        source = {"title": "T", "method": methods, "grid": {"seed": [0, 1]} | (grid or {})}
        source["run"] = {"problem": {"name": "quadratic", "dim": 2}, "nodes": 4, "rounds": 4}
        source["tune"] = {"lr": [0.1, 0.2], "extend": 0, "metric": GAP} | tune
        source["table"] = [{"name": "t", "values": [GAP]} | table]
        suite = tb.Suite.from_source("t", source)
        gaps = ((run.spec, of_tuning(run.spec)) for run in suite.tuning)
        records = {spec.id: make_record(spec, **{GAP: gap}) for spec, gap in gaps if gap}
        for run in tuned_runs(suite, records):
            if gap := reported(run.spec):
                records[run.id] = make_record(run.spec, **{GAP: gap})
        return build_table(Results.of(suite, records), suite.spec.table[0])

    return tuned


@pytest.mark.parametrize("layout", [{}, {"rows": ["nodes"]}, {"pivot": "nodes"}])
def test_a_tuned_setting_stands_beside_its_result(tuned, layout):
    methods = [{"algorithm": "teleportation", "label": "A", "tune": {"active": [2, 3]}}, B]
    table = tuned(
        methods,
        layout | {"chosen": "active"},
        of_tuning=lambda spec: 1 + abs(spec.n_active - spec.nodes / 2),
        reported=lambda _: 7.0,
        grid={"nodes": [4, 6]},
    )
    columns = [i for i, key in enumerate(table.keys) if key.startswith("active")]
    assert [row[i] for row in table.format_cells() for i in columns if row[i]] == ["2", "3"]
    assert "7 ± 0" in table.markdown()
    assert table.latex_float()


BASELINES = [B, B | {"label": "B, heavy", "momentum": 0.5}]
BEST = {"difference": ["A", "B*"]}
GRAPHS = {"topology": ["ring", "star"]}


def heavy_wins_on_the_ring(spec):
    return 1.0 if (spec.momentum > 0) == (spec.topology["name"] == "ring") else 2.0


def heavy_is_worse(spec):
    return 1.0 if spec.n_active == 2 else 8.0 if spec.momentum else 4.0


def test_a_pattern_stands_for_the_best_tuning_score_and_not_the_best_result(tuned):
    table = tuned([A, *BASELINES], BEST, heavy_wins_on_the_ring, heavy_is_worse, GRAPHS)
    marked = [tuple(row[:2]) for row in table.format_cells() if row[1].endswith(" *")]
    assert marked == [("ring", "B, heavy *"), ("star", "B *")]
    assert [cell.mean for cell in cells_of(table, Difference)] == pytest.approx([1 / 8, 1 / 4])
    assert table.headline.splitlines() == [
        "A against the best B:",
        "  ring:  ahead by a factor of 8.0",
        "  star:  ahead by a factor of 4.0",
    ]
    assert "marks the form of a method with the best tuning score" in table.markdown()
    assert table.to_frame().dropna(subset="best_baseline")["method"].tolist() == ["B, heavy", "B"]


def test_both_sides_may_be_the_best_of_their_forms(tuned):
    methods = [A, A | {"label": "A, heavy", "momentum": 0.5}, *BASELINES]

    def reported(spec):
        return (1.0 if spec.n_active == 2 else 8.0) * (2 if spec.momentum else 1) ** spec.n_active

    layout = {"difference": ["A*", "B*"]}
    table = tuned(methods, layout, heavy_wins_on_the_ring, reported, GRAPHS)
    marked = [row[1] for row in table.format_cells() if row[1].endswith(" *")]
    assert marked == ["A, heavy *", "B, heavy *", "A *", "B *"]
    assert [cell.mean for cell in cells_of(table, Difference)] == pytest.approx([1 / 32, 1 / 8])
    assert table.headline.splitlines() == [
        "The best A against the best B:",
        "  ring:  ahead by a factor of 32",
        "  star:  ahead by a factor of 8.0",
    ]


def test_each_column_of_a_pivot_has_its_own_best_baseline(tuned):
    layout = BEST | {"pivot": "topology"}
    table = tuned([A, *BASELINES], layout, heavy_wins_on_the_ring, heavy_is_worse, GRAPHS)
    assert table.marked == {(2, 1), (1, 2)}
    assert [row[0] for row in table.rows] == ["A", "B", "B, heavy", "ratio"]
    bold = tuned([A, *BASELINES], layout | {"best": "bold"}, heavy_wins_on_the_ring, lambda _: 1.0)
    assert "**1 ± 0** *" in bold.markdown()


@pytest.mark.parametrize("own", [{"rounds": 9}, {"nodes": 6}, {"topology": "star"}])
def test_the_best_baseline_has_the_same_graph_n_and_budget(tuned, own):
    methods = [A, B, BASELINES[1] | own]
    table = tuned(methods, BEST, lambda spec: 2 - spec.momentum, heavy_is_worse)
    assert table.headline == "A against the best B: ahead by a factor of 4.0"


def test_a_method_without_a_graph_meets_the_best_baseline_of_each(tuned):
    methods = [{"algorithm": "allreduce", "label": "A"}, *BASELINES]
    table = tuned(methods, BEST, heavy_wins_on_the_ring, heavy_is_worse, GRAPHS)
    assert [cell.mean for cell in cells_of(table, Difference)] == pytest.approx([1 / 2, 1])


def test_no_baseline_is_the_best_while_one_is_not_tuned_yet(tuned):
    table = tuned([A, *BASELINES], BEST, lambda s: None if s.momentum else 1.0, heavy_is_worse)
    assert table.headline == "A against the best B: runs are missing"
    assert not table.marked


def test_the_best_of_baselines_that_each_fix_another_graph(tuned):
    baselines = [B | {"label": f"B, {graph}", "topology": graph} for graph in ("star", "complete")]

    def gap(spec):
        return {"ring": 1.0, "star": 4.0, "complete": 2.0}[spec.topology["name"]]

    table = tuned([A, *baselines], BEST, gap, gap)
    assert table.headline == "A against the best B: ahead by a factor of 2.0"


def gap_of_method(spec):
    return 1.0 if spec.algorithm["name"] == A["algorithm"] else 2.0


@pytest.mark.parametrize(
    ("n_seeds", "words"), [(1, "one tuning seed"), (4, "4 tuning seeds"), (5, "")]
)
def test_a_verdict_from_few_tuning_seeds_says_so_in_every_form(tuned, n_seeds, words):
    seeds = [*range(9, 9 + n_seeds)]
    table = tuned([A, B], {"difference": ["A", "B"]}, gap_of_method, gap_of_method, seeds=seeds)
    assert table.headline.startswith("A against B: ahead by a factor of 2.0")
    for text in (table.headline, table.markdown(), table.latex_float()):
        assert (f"only {words}" in " ".join(text.split())) == bool(words)


@pytest.mark.parametrize(
    ("rising", "rates", "outcome"),
    [
        (B, [0.1, 0.2], "inconclusive (B needs more learning rates)"),
        (A, [0.1, 0.2], "ahead by a factor of 2.0"),  # more rates could only add to its lead
        (B, [0.1], "ahead by a factor of 2.0"),  # a single rate is fixed
    ],
)
def test_no_method_loses_while_its_score_still_rises(tuned, rising, rates, outcome):
    def of_tuning(spec):
        return 1 / spec.lr if spec.algorithm["name"] == rising["algorithm"] else 1.0

    for pair in (["A", "B"], []):
        table = tuned([A, B], {"difference": pair}, of_tuning, gap_of_method, lr=rates)
        assert outcome in table.headline


@pytest.mark.parametrize(
    ("at_runner_up", "tune", "outcome"),
    [
        (0.5, {}, "inconclusive (it depends on the tuning seeds)"),
        (None, {}, "inconclusive (it depends on the tuning seeds)"),  # it has not run yet
        (1.5, {}, "ahead by a factor of 2.0"),
        (0.5, {"runners_up": False}, "ahead by a factor of 2.0"),
    ],
)
@pytest.mark.parametrize("layout", [{"difference": ["A", "B"]}, {}])
def test_a_winner_also_wins_at_the_rate_that_narrowly_lost(
    tuned, layout, at_runner_up, tune, outcome
):
    """Three of B's five tuning seeds prefer 0.2, and two prefer 0.4."""

    def of_tuning(spec):
        is_close = spec.algorithm["name"] == B["algorithm"] and spec.lr == 0.4
        return (1.3 if spec.seed < 12 else 0.6) if is_close else 1.0 if spec.lr == 0.2 else 9.0

    def reported(spec):
        return at_runner_up if spec.lr == 0.4 else gap_of_method(spec)

    tune = tune | {"lr": [0.1, 0.2, 0.4, 0.8], "seeds": [9, 10, 11, 12, 13]}
    assert outcome in tuned([A, B], layout, of_tuning, reported, **tune).headline


def test_a_verdict_across_faults_names_those_of_both_sides(make_record):
    methods = [A, B | {"grid": {"message_loss": [0.1, 0.5]}}]
    results = results_of(make_record, methods, {"difference": ["A", "B"]}, score=gap_of_method)
    heading, *lines = table_of(results).headline.splitlines()
    assert heading == "A with lost = 0 against B with lost = 0.1 or 0.5:"
    assert len(lines) == 2


def test_no_cost_is_rounded_to_zero(paid):
    form = {"scale": {"bytes_total": 1e-9}, "format": {"bytes_total": "{:,.0f}"}}
    assert [row[-1] for row in paid(form, size=1e6).format_cells()] == ["0.004", "0.016", "×0.25"]


def test_costs_that_vary_with_the_seed_have_no_interval_if_their_ratio_does_not(paid):
    table = paid({}, spread=0.1, methods=[A | {"active": 4}, B])
    own, _, ratio = (row[-1] for row in table.format_cells())
    assert ("±" in own, ratio) == (True, "equal")


def test_an_exact_label_wins_over_a_pattern(tuned):
    methods = [A, B | {"label": "B*"}, BASELINES[1]]
    table = tuned(methods, BEST, lambda spec: 2 - spec.momentum, heavy_is_worse)
    assert table.headline == "A against B*: ahead by a factor of 4.0"
    assert not table.marked


@pytest.mark.parametrize(
    ("difference", "message"),
    [
        (["A", "B*"], "'B' is not tuned: tune it"),
        (["A", "C*"], r"no method of the table has the label 'C\*'"),
        (["A", "A*"], r"no method of the table has the label 'A\*'"),
        (["B*", "A"], "'B' is not tuned: tune it"),
        (["C*", "A"], r"no method of the table has the label 'C\*'"),
    ],
)
def test_a_pattern_needs_other_tuned_methods_as_baselines(make_record, difference, message):
    with pytest.raises(tb.UserError, match=message):
        results_of(make_record, [A, *BASELINES], {"difference": difference})


def test_a_table_of_only_the_best_forms_keeps_its_verdict_and_other_methods(tuned):
    methods = [A, *BASELINES, A | {"label": "C", "active": 3}]
    whole, short = (
        tuned(methods, BEST | layout, heavy_wins_on_the_ring, heavy_is_worse, GRAPHS)
        for layout in ({}, {"only_best": True})
    )
    labels = [row[1] for row in short.format_cells()]
    assert labels == ["A", "B, heavy *", "ratio", "C", "A", "B *", "ratio", "C"]
    assert all(row in whole.rows for row in short.rows)
    assert short.headline == whole.headline


def test_a_pivot_of_only_the_best_forms_keeps_each_that_is_chosen_somewhere(tuned):
    layout = BEST | {"pivot": "topology", "only_best": True}
    table = tuned([A, *BASELINES], layout, heavy_wins_on_the_ring, heavy_is_worse, GRAPHS)
    assert [row[0] for row in table.rows] == ["A", "B", "B, heavy", "ratio"]


def test_a_form_that_tuning_has_not_chosen_may_be_renamed(tuned):
    layout = BEST | {"only_best": True, "rename": {"B": "plain", "B, heavy": "heavy"}}
    table = tuned([A, *BASELINES], layout, heavy_wins_on_the_ring, heavy_is_worse)
    assert [row[0] for row in table.format_cells()] == ["A", "heavy *", "ratio"]


def test_only_best_needs_a_difference(tuned):
    with pytest.raises(tb.UserError, match="only_best needs a difference"):
        tuned([A, B], {"only_best": True}, heavy_wins_on_the_ring, heavy_is_worse)


def test_a_verdict_does_not_add_up_equal_rounds_and_equal_gradients(tuned):
    def reported(spec):
        return {(2, 8): 4.0, (4, 8): 1.0, (2, 12): 1.0, (4, 6): 4.0}[spec.n_active, spec.rounds]

    grid = {"rounds": [8, "24 gradients"]}
    table = tuned([A, B], {"difference": ["A", "B"]}, heavy_wins_on_the_ring, reported, grid)
    assert table.headline.splitlines() == [
        "A against B, with a budget of rounds, for T = 8 only: behind by a factor of 4.0",
        "A against B, with a budget of gradients, for 24 gradients only: ahead by a factor of 4.0",
    ]
