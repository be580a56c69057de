"""A suite gets all mistakes of its first faulty stage, and none that only follows from another."""

from __future__ import annotations

import itertools
import re

import pytest

from teleport_bench import Suite, UserError, run_suite
from teleport_bench.report.table_checks import check_tables

VALID = """\
title = "Valid"
about = "A suite in which mistakes are made."

[run]
nodes = 4
rounds = 8
momentum = 0.5
nesterov = true
weight_decay = 0.1

[run.problem]
name = "quadratic"
dim = 3
sigma2 = 1.0

[[method]]
algorithm = "dsgd"
topology = "star"

[[method]]
algorithm = "allreduce"
clip = 1.0

[tune]
lr = [0.1, 0.2]
seeds = [100]
metric = "objective_gap"

[[table]]
name = "gap"
values = ["distance_rows"]
pivot = "nodes"

[[figure]]
name = "curves"
y = "consensus"

[[table]]
name = "details"
values = ["objective"]
columns = ["method"]

[small]
run.rounds = 2
"""

STAGES = [
    [("[100]", "[-1]"), ('"distance_rows"', '"distance_rose"'), ('"curves"', '"my curves"')],
    [
        ("weight_decay = 0.1", "weight_decay = -1"),
        ("dim =", "dimension ="),
        ('"star"', '"stra"'),
        ("clip = 1.0", "clip = -1.0"),
    ],
    [
        ('pivot = "nodes"', 'pivot = "knots"'),
        ('"consensus"', '"test_accuracy"'),
        ('["method"]', '["metod"]'),
    ],
]
"""Mistakes in the keys, the runs and the items, as replacements in the valid suite."""


def line_of(text):
    return VALID[: VALID.index(text)].count("\n") + 1


def reported_lines(write, mistakes):
    text = VALID
    for old, new in mistakes:
        text = text.replace(old, new, 1)
    with pytest.raises(UserError) as refusal:
        Suite.load(str(write(text)), check=check_tables)
    return sorted(int(re.search(r"line (\d+)", line)[1]) for line in str(refusal.value).split("\n"))


def test_all_mistakes_of_the_first_faulty_stage_are_reported_once_each(write):
    for first, stage in enumerate(STAGES):
        mistakes = itertools.chain(*STAGES[first:])
        assert reported_lines(write, mistakes) == sorted(line_of(old) for old, _ in stage)


def test_within_a_stage_no_mistake_hides_another_or_causes_a_false_one(write):
    for stage in STAGES:
        for pair in itertools.combinations(stage, 2):
            assert reported_lines(write, pair) == sorted(line_of(old) for old, _ in pair), pair


@pytest.mark.parametrize(
    "mistake", [("clip = 1.0", "message_loss = 0.1"), ("run.rounds = 2", "run.rounds = 0")]
)
def test_a_mistake_that_shows_late_has_its_line(write, mistake):
    assert reported_lines(write, [mistake]) == [line_of(mistake[0])]


def test_a_mistake_at_many_points_of_a_grid_is_one_mistake():
    method = {"algorithm": "teleportation", "active": 9, "rounds": 1, "lr": 0.1}
    source = {"title": "", "run": {"problem": "quadratic"}, "method": [method]}
    with pytest.raises(UserError, match="active = 9 is more than nodes = 4") as refusal:
        Suite.from_source("grid", source | {"grid": {"nodes": [4, 5, 6]}})
    assert "\n" not in str(refusal.value)


def test_an_item_is_not_blamed_for_a_method_that_cannot_be_planned(write):
    mistakes = [
        ('"allreduce"', '"all_reduce"'),
        ('name = "gap"', 'name = "gap"\nmethods = ["All*"]'),
    ]
    assert reported_lines(write, mistakes) == [line_of('"allreduce"')]


WITH_DATA = """\
title = "With data"
[run]
nodes = 4
rounds = 8
lr = 0.1
problem = { name = "classification", model = "lenet", data = "digits" }
[[method]]
algorithm = "extra"
topology = "exponential"
[[method]]
algorithm = "dsgd"
problem = { batches = "shuffle", batch_size = 1000 }
"""


def test_a_dry_run_lists_the_mistakes_that_only_show_with_data_and_graphs(run, write):
    done = run(write(WITH_DATA), "--dry-run")
    assert done.code == 2
    expected = ["needs a symmetric W", "lenet needs images of at least", "batch_size 1000 is more"]
    lines = done.err.splitlines()
    assert all(text in line for text, line in zip(expected, lines, strict=True)), lines


WHOLE = """\
title = "Every part of a suite"

[run]
algorithm = "dsgd"
nodes = 4
rounds = 8
lr = 0.1
stop = { metric = "validation_accuracy", value = 0.9, window = 1 }

[run.problem]
name = "classification"
model = "logistic"
partition = { name = "dirichlet", alpha = 0.5 }
batch_size = 8
augment = "none"
data = { name = "libsvm", source = "samples", validation = 0.2 }

[grid]
seed = [0, 1]
"problem.partition.alpha" = [0.1, 1.0]

[[method]]
topology = "ring"
momentum = 0.5

[[method]]
label = "Teleport"
algorithm = "teleportation"
active = 2

[[table]]
name = "details"
values = ["train_loss", "test_accuracy", "validation_accuracy", "rounds_to_target"]
columns = ["method", "problem.partition.alpha", "gradients", "test_accuracy", "lr"]
rename = { "D-SGD" = "Baseline", "gradients" = "work" }
best = "bold"

[[table]]
name = "wide"
values = ["test_accuracy_rows"]
pivot = "problem.partition.alpha"
columns = ["test_accuracy_rows_alpha_0.1", "test_accuracy_rows_alpha_1.0"]

[[figure]]
name = "curves"
y = "objective"
x = "epochs"
columns = "problem.partition.alpha"
"""

MIXED = {
    "unknown algorithm 'dgsd'": ('"dsgd"', '"dgsd"'),
    "unknown key 'n_nodes'": ("nodes =", "n_nodes ="),
    "lr: expected a number": ("lr = 0.1", 'lr = "0.1"'),
    "stop.value: ": ("value = 0.9", 'value = "high"'),
    "unknown problem": ('"classification"', '"clasification"'),
    "unknown model": ('"logistic"', '"logistik"'),
    "unknown key 'batchsize'": ("batch_size", "batchsize"),
    "only works for images": ('"none"', '"crop"'),
    "no copy of the data set absent": ('"samples"', '"absent"'),
    "problem.data.validation": ("validation = 0.2", "validation = -1"),
    "unknown topology": ('"ring"', '"rnig"'),
    "momentum: input should": ("momentum = 0.5", "momentum = 5"),
    "needs a number of active nodes": ("active = 2", ""),
    "unknown metric 'trainloss'": ('"train_loss"', '"trainloss"'),
    "does not report 'objective_gap'": ('"validation_accuracy", "r', '"objective_gap", "r'),
    "columns: 'metod'": ('"method"', '"metod"'),
    "columns: 'step'": ('"lr"]', '"step"]'),
    "rename: 'DSGD'": ('"D-SGD" =', '"DSGD" ='),
    "rename: 'gardients'": ('"gradients" =', '"gardients" ='),
    "best: input should": ('"bold"', "true"),
    "unknown metric 'accuracy'": ('["test_accuracy_rows"]', '["accuracy"]'),
    "'alpha' is not a setting": ('pivot = "problem.partition.', 'pivot = "'),
    "unknown key 'figures'": ("[[figure]]", "[[figures]]"),
    "unknown metric 'loss'": ('"objective"', '"loss"'),
}
"""Mistakes as a new user makes them, by a part of their message."""


@pytest.fixture
def dry_run(run, write, tmp_path):
    """Return a function that makes some mistakes, and checks the messages of a dry run."""
    lines = (f"{i % 2} 1:{i % 2} 2:{i / 100}\n" for i in range(100))
    (tmp_path / "samples").write_text("".join(lines))

    def check(mistakes):
        text = WHOLE
        for mistake in mistakes:
            assert text.count(MIXED[mistake][0]) == 1, mistake
            text = text.replace(*MIXED[mistake])
        done = run(write(text), "--dry-run", "--data", tmp_path)
        assert done.code == (2 if mistakes else 0)
        assert bool(done.err) or not mistakes
        for line in done.err.splitlines() if mistakes else ():
            assert any(mistake in line for mistake in mistakes), (mistakes, line)
        return done.err

    return check


def test_the_suite_for_mixed_mistakes_is_valid(dry_run):
    dry_run([])


@pytest.mark.parametrize("mistake", MIXED)
def test_one_mistake_causes_no_other_complaint(dry_run, mistake):
    dry_run([mistake])


def test_correcting_what_is_reported_ends_in_a_valid_suite_without_a_false_complaint(dry_run):
    mistakes = list(MIXED)
    while mistakes:
        errors = dry_run(mistakes)
        mistakes = [mistake for mistake in mistakes if mistake not in errors]


def test_a_dry_run_keeps_the_samples_of_a_convex_problem_sparse(run, write, tmp_path):
    lines = (f"{i % 2} {i + 1}:1 {10**8}:1\n" for i in range(10_000))  # 4 TB if they were dense
    (tmp_path / "wide").write_text("".join(lines))
    text = """
        title = "Sparse"
        method = [{ algorithm = "dsgd", nodes = 2, rounds = 1, lr = 0.1 }]
        [run.problem]
        name = "logistic_regression"
        data = { name = "libsvm", source = "wide" }
        l2 = 0.1
    """
    done = run(write(text), "--dry-run", "--data", tmp_path)
    assert done.code == 0, done.err
    assert "from the arithmetic alone" in done.out


def test_python_refuses_an_unknown_column_before_anything_runs(write, tmp_path):
    path = write(VALID.replace('pivot = "nodes"', 'columns = ["metod"]'))
    for suite in (path, Suite.load(str(path))):
        with pytest.raises(UserError, match="'metod' does not exist; did you mean 'method'"):
            run_suite(suite, tmp_path / "out")
    assert not (tmp_path / "out").exists()
