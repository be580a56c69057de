"""Properties of the one list of comparisons, against a plain join in pandas."""

import itertools
import random
import re

import pandas as pd
import pytest
from compared import CLAIM, GAP, A, B, cells_of, results_of, table_of

import teleport_bench as tb
from teleport_bench.report.items import matches
from teleport_bench.report.items.claims import judge_all
from teleport_bench.report.items.maps import content as map_content
from teleport_bench.report.items.profile import profile
from teleport_bench.report.table import Difference
from teleport_bench.suite.comparisons import comparisons
from teleport_bench.suite.roles import Role

RUN = {"problem": {"name": "quadratic", "dim": 2}, "nodes": 4, "lr": 0.1, "rounds": 4}
TASK = {"nodes": [4, 6, 8], "problem.dim": [2, 3], "rounds": [4, 5]}
CONDITIONS = TASK | {"noise": [0.0, 0.5], "message_loss": [0.0, 0.25], "weight_decay": [0.0, 0.5]}
AXES = CONDITIONS | {
    "topology": ["ring", "star", "complete"],
    "lr": [0.1, 0.2, 0.3],
    "momentum": [0.0, 0.5],
    "clip": [0.0, 2.0],
    "accumulate": [1, 2],
}
"""The values that a grid may list. The first is what a method has otherwise."""
SEEDS = range(12)


@pytest.fixture
def results(make_record):
    return lambda *arguments, **keys: results_of(make_record, *arguments, **keys)


def random_grids(rng, n_methods=2):
    """Return the grids of methods that each sweep, fix or leave out the same three settings."""
    keys = rng.sample(sorted(AXES), 3)

    def values(key):
        return rng.sample(AXES[key], rng.choice([1, 2, 2, len(AXES[key])]))

    return [{key: values(key) for key in keys if rng.random() < 0.85} for _ in range(n_methods)]


def points_of(grid):
    frame = pd.DataFrame(itertools.product(*grid.values()), columns=[*grid])
    return frame.assign(**{key: AXES[key][0] for key in AXES if key not in grid})[[*AXES]]


def joined(first, second, *, is_named, metric):
    """Return the pairs of points that the manual says are compared."""
    on = []
    for key in AXES:
        n_sweeping = sum(len(grid.get(key, ())) > 1 for grid in (first, second))
        is_strict = key in CONDITIONS and (not is_named or (key, metric) == ("weight_decay", GAP))
        if is_strict or n_sweeping == 2 or (n_sweeping == 1 and key in (*TASK, "topology")):
            on.append(key)
    a, b = (points_of(grid) for grid in (first, second))
    a, b = (side.assign(point=[*side.itertuples(index=False)], one=1) for side in (a, b))
    pairs = a.merge(b, on=["one", *on])
    return set(zip(pairs.point_x, pairs.point_y, strict=True))


def planned(methods, **keys):
    source = {"title": "T", "run": RUN, "grid": {"seed": [0, 1]}, "method": methods}
    return tb.Suite.from_source("t", source | keys).planned()


def point_of(run):
    nested = {"problem.dim": run.spec.problem["dim"], "topology": run.spec.topology["name"]}
    return tuple(nested[key] if key in nested else getattr(run.spec, key) for key in AXES)


def listed(methods, named=(), metric=GAP, between="AB"):
    found = comparisons(planned(methods), named, metric=metric)
    pairs = [
        (point_of(each.method), point_of(each.baseline))
        for each in found
        if each.method.label + each.baseline.label == between
    ]
    assert len(pairs) == len({*pairs})
    return {*pairs}


def with_grids(*grids):
    third = {"algorithm": "teleportation", "active": 3, "label": "C"}
    return [method | {"grid": grid} for method, grid in zip((A, B, third), grids, strict=False)]


@pytest.mark.parametrize("seed", range(40))
def test_the_list_is_a_join_on_what_both_sweep(seed):
    grids = random_grids(random.Random(seed))
    for named, metric in itertools.product([(), [("A", "B")]], [GAP, "consensus"]):
        expected = joined(*grids, is_named=bool(named), metric=metric)
        assert listed(with_grids(*grids), named, metric) == expected


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("named", [(), [("A", "B")]])
def test_leaving_cells_out_only_removes_comparisons(seed, named):
    rng = random.Random(seed)
    grids = random_grids(rng)
    sparse, gone = [], []
    for grid in grids:
        points = points_of(grid)
        out = points.sample(rng.randrange(len(points)), random_state=seed)
        entries = out[[*grid]].to_dict("records")
        sparse.append(grid | ({"exclude": entries} if entries else {}))
        gone.append({*out.itertuples(index=False)})
    whole = listed(with_grids(*grids), named)
    kept = {(a, b) for a, b in whole if a not in gone[0] and b not in gone[1]}
    assert listed(with_grids(*sparse), named) == kept


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("named", [(), [("A", "B")]])
def test_a_third_method_changes_none(seed, named):
    grids = random_grids(random.Random(seed), 3)
    assert listed(with_grids(*grids), named) == listed(with_grids(*grids[:2]), named)


def random_layouts(rng, grids):
    keys = sorted({key for grid in grids for key in grid})
    first, second = rng.sample(keys, 2)
    return [{}, {"pivot": first}, {"rows": [second]}, {"rows": first, "pivot": ["seed", second]}]


def clear_gap(spec):
    """Return a value that the settings decide, apart from the algorithm, with little noise."""
    settings = spec.model_dump(exclude={"algorithm", "seed"})
    return random.Random(str(settings)).uniform(1, 100) * (1 + spec.seed / 1000)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_method_never_leads_its_copy(results, seed):
    rng = random.Random(seed)
    grid = {key: AXES[key][:2] for key in rng.sample(sorted(AXES), 3)}
    copy = {"algorithm": {"name": "local_sgd", "local_steps": 1}, "label": "A"}
    for layout, difference in zip(random_layouts(rng, [grid]), [[], ["A", "B"]] * 2, strict=True):
        table = table_of(results([copy, B], layout | {"difference": difference}, grid, clear_gap))
        assert "no clear difference" in table.headline
        assert not re.search("ahead|behind", table.headline)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("difference", [[], ["A", "B"]])
def test_the_layout_of_a_table_changes_no_verdict(results, seed, difference):
    rng = random.Random(seed)
    grids = random_grids(rng)
    data = (
        results(with_grids(*grids), layout | {"difference": difference}, score=clear_gap)
        for layout in random_layouts(rng, grids)
    )
    assert len({table_of(each).headline for each in data}) == 1


@pytest.mark.parametrize("seed", SEEDS)
def test_swapping_a_pair_mirrors_it(results, seed):
    methods = with_grids(*random_grids(random.Random(seed)))
    mirrored = listed(methods, [("B", "A")], between="BA")
    assert {(a, b) for b, a in mirrored} == listed(methods, [("A", "B")])
    tables = [
        table_of(results(methods, {"difference": [*p]}, score=clear_gap)) for p in ("AB", "BA")
    ]
    forth, back = ([cell.mean for cell in cells_of(table, Difference)] for table in tables)
    assert len(forth) == len(mirrored)
    assert sorted(forth) == pytest.approx(sorted(1 / ratio for ratio in back))
    for word, opposite in (("ahead", "behind"), ("behind", "ahead")):
        assert tables[0].headline.count(word) == tables[1].headline.count(opposite)


@pytest.mark.parametrize(
    ("grid", "swept", "following"),
    [
        ({"lr": [0.1], "nodes": [4, 8]}, {"nodes"}, set()),
        ({"*": [{"nodes": 4, "lr": 0.1}, {"nodes": 8, "lr": 0.2}]}, {"nodes"}, {"lr"}),
        ({"*": [{"clip": 1, "lr": 0.1}, {"clip": 2, "lr": 0.2}]}, {"clip", "lr"}, set()),
        ({"*": [{"nodes": 8, "lr": 0.1}, {"nodes": 8, "lr": 0.2}, {}]}, {"nodes", "lr"}, set()),
        ({"*": [{"nodes": 4, "lr": 0.1}, {"nodes": 8, "lr": 0.2}], "lr": [0.3]}, {"nodes"}, set()),
        ({"problem": [RUN["problem"], {"name": "quadratic", "dim": 3}]}, {"problem.dim"}, set()),
        ({"message_loss": [0, 0.5], "active": [2, 3]}, {"loss", "active"}, set()),
    ],
    ids=lambda value: str(sorted(value) if isinstance(value, set) else value),
)
def test_the_roles_of_a_grid(grid, swept, following):
    for run in planned(
        [{"algorithm": "teleportation", "label": "A", "grid": {"active": [2]} | grid}]
    ):
        assert (run.roles.swept, run.roles.following) == (swept, following)


def test_unused_and_tuned_settings_meet_every_value():
    methods = [{"algorithm": "allreduce", "label": "A", "tune": {"momentum": [0.0, 0.5]}}]
    methods.append(B | {"grid": {"topology": ["ring", "star"], "momentum": [0.0, 0.25]}})
    runs = planned(methods, tune={"seeds": [9], "metric": GAP})
    roles = [runs[0].role_of(key) for key in ("topology", "momentum", "algorithm.slow", "lr")]
    assert roles == [Role.UNUSED, Role.TUNED, Role.UNUSED, Role.FIXED]
    assert len(comparisons(runs, metric=GAP)) == 4


def test_what_goes_with_the_graph_agrees_for_a_method_without_one():
    key = "momentum"
    grid = {"*": [{"topology": "ring", key: 0.0}, {"topology": "star", key: 0.5}]}
    methods = [{"algorithm": "allreduce", "label": "A", "grid": grid}, B | {"grid": grid}]
    found = comparisons(planned(methods), [("A", "B")], metric=GAP)
    assert [key in each.differs for each in found] == [False, False]


@pytest.mark.parametrize(
    ("named", "pairs"),
    [
        ((), [("A, k=2", "S, k=2"), ("A, k=3", "S, k=3")]),
        ([("A*", "S*")], [("A, k=2", "S, k=2"), ("A, k=3", "S, k=3")]),
        ([("A, k=2", "S, k=3")], [("A, k=2", "S, k=3")]),
        ([("A, k=2", "A*")], [("A, k=2", "A, k=3")]),
    ],
)
def test_a_setting_in_the_labels_is_swept_unless_a_pair_is_about_it(named, pairs):
    methods = [
        {"algorithm": name, "label": label + ", k={active}", "grid": {"active": [2, 3]}}
        for name, label in (("teleportation", "A"), ("sampled_allreduce", "S"))
    ]
    found = [c for c in comparisons(planned(methods), named, metric=GAP) if c.pair or not named]
    assert [(each.method.label, each.baseline.label) for each in found] == pairs


def test_a_sweep_of_faults_is_compared_with_a_clean_run_on_request(results):
    methods = [B | {"label": "A", "grid": {"message_loss": [0.3, 0.6]}}, B]
    table = table_of(results(methods, {"pivot": "nodes"}))
    assert [row[0] for row in table.rows[3:]] == [
        "ratio, message loss = 0.3",
        "ratio, message loss = 0.6",
    ]
    assert not table_of(results(methods, {"difference": []})).headline


def test_a_metric_of_the_objective_is_never_compared_across_objectives(results):
    own = [{"topology": "ring", "weight_decay": 0.1}, {"topology": "star", "weight_decay": 0.2}]
    methods = [A | {"grid": {"*": own}}, B | {"grid": {"topology": ["ring", "star"]}}]
    claim = CLAIM | {"also": ["consensus"], "by": ["topology.name"]}
    data = results(methods, {"values": [GAP, "consensus"]}, claim=[claim])
    of_gap, of_consensus = judge_all(data)
    assert of_gap.verdict == "not tested"
    assert "depends on the objective" in of_gap.reason
    assert [bool(case.comparison) for case in of_consensus.cases] == [True, True]
    table = table_of(data)
    assert {table.keys[i] for _, i in table.bold} == {"consensus"}
    assert [row[2] for row in table.rows if row[1] == "ratio"] == ["", ""]
    assert table.headline.endswith("f(x̄) − f* depends on the objective, and theirs differ")


def test_a_map_does_not_rank_distances_to_different_minima(results):
    item = {"name": "m", "metric": GAP, "columns": ["nodes"]}
    data = results([A | {"weight_decay": 0.5}, B], map=[item])
    table = map_content(data, data.suite.spec.map[0]).table
    assert [row[table.keys.index("rank")] for row in table.rows] == ["", ""]
    assert not table.headline


def test_claims_and_profiles_have_a_case_for_each_learning_rate(results):
    item = {"name": "p", "metric": GAP}
    methods = [A, B, {"algorithm": "allreduce"}]
    grid = {"lr": [0.1, 0.2], "topology": ["ring", "star"]}
    data = results(methods, grid=grid, claim=[CLAIM | {"by": []}], profile=[item])
    cases = [case.settings for case in judge_all(data)[0].cases]
    assert cases == [{"lr": lr, "topology": g} for lr in grid["lr"] for g in grid["topology"]]
    costs = profile(data, data.suite.spec.profile[0]).costs
    assert costs.count().tolist() == [4 * 3] * 3  # all-reduce is in the cases of both graphs


@pytest.mark.parametrize(
    ("exclude", "heading"),
    [
        ({"topology": "star"}, "A against B, for ring only:"),
        ({"nodes": 4}, "A against B, for n = 6 or n = 8 only:"),
        (
            {"nodes": 4, "topology": "star"},
            "A against B, leaving out 1 cell without a counterpart:",
        ),
    ],
)
def test_a_verdict_says_what_it_leaves_out(results, exclude, heading):
    grid = {"topology": ["ring", "star"], "nodes": [4, 6, 8]}
    table = table_of(results([A | {"grid": {"exclude": [exclude]}}, B], grid=grid))
    assert table.headline.splitlines()[0] == heading


@pytest.mark.parametrize(
    "methods",
    [[B], [A, B], [B | {"label": "B {lr}"}], [A | {"label": "A {lr}"}, B | {"label": "B {lr}"}]],
)
def test_a_long_sweep_has_few_lines_and_comparisons_in_proportion(results, monkeypatch, methods):
    judged = []
    match = matches.Meetings.match
    monkeypatch.setattr(matches.Meetings, "match", lambda *a: judged.append(1) or match(*a))
    grid = {"lr": [(i + 1) / 128 for i in range(60)], "seed": [0, 1]}
    table = table_of(results(methods, {"difference": []}, grid))
    assert 1 <= len(table.headline.splitlines()) <= 16
    assert len(judged) <= 3 * 60


def test_the_best_value_of_a_sweep_leads_even_if_few_differences_are_clear(results):
    def gap(spec):  # the first rate has the best mean, and the second wins on most seeds
        return {0.01: [1.0] * 9 + [1.1], 0.02: [0.1] * 9 + [30.0]}.get(spec.lr, [1.2] * 10)[
            spec.seed
        ]

    grid = {"lr": [(i + 1) / 100 for i in range(20)], "seed": [*range(10)]}
    (line,) = table_of(results([B], {"difference": []}, grid, gap)).headline.splitlines()
    assert line.startswith("B (learning rate = 0.01) against 19 other methods: ahead in 18 of 19")
