"""All mistakes of a suite are reported at once, and nothing that only follows from one of them."""

from __future__ import annotations

import itertools
import re

import pytest

from teleport_bench import Suite, UserError, run_suite
from teleport_bench.core.durations import format_duration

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

[small]
run.rounds = 2
"""

MISTAKES = [
    ("about =", "abuot ="),
    ("momentum =", "momentun ="),
    ("weight_decay = 0.1", "weight_decay = -1"),
    ("dim =", "dimension ="),
    ("sigma2 = 1.0", 'sigma2 = "1"'),
    ('"star"', '"stra"'),
    ("clip = 1.0", "message_loss = 0.1"),
    ("[100]", "[-1]"),
    ('"distance_rows"', '"distance_rose"'),
    ('pivot = "nodes"', 'pivot = "knots"'),
    ('"consensus"', '"test_accuracy"'),
    ("run.rounds = 2", "run.rounds = 0"),
]


def line_of(text):
    return VALID[: VALID.index(text)].count("\n") + 1


def reported_lines(write, mistakes):
    text = VALID
    for old, new in mistakes:
        text = text.replace(old, new, 1)
    with pytest.raises(UserError) as refusal:
        Suite.load(str(write(text)))
    return sorted(int(re.search(r"line (\d+)", line)[1]) for line in str(refusal.value).split("\n"))


def test_independent_mistakes_are_each_reported_once(write):
    assert reported_lines(write, MISTAKES) == [line_of(old) for old, _ in MISTAKES]


def test_no_mistake_hides_another_or_causes_a_false_one(write):
    for pair in itertools.combinations(MISTAKES, 2):
        assert reported_lines(write, pair) == [line_of(old) for old, _ in pair], pair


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


@pytest.mark.parametrize("more", ["", '[[figure]]\nname = "f"\ny = "los"\n'])
def test_a_dry_run_adds_the_mistakes_that_only_show_with_data_and_graphs(run, write, more):
    done = run(write(WITH_DATA + more), "--dry-run")
    assert done.code == 2
    expected = ["needs a symmetric W", "lenet needs images of at least", "batch_size 1000 is more"]
    lines = done.err.splitlines()
    if more:
        expected.insert(0, "unknown metric 'los'")
    assert all(text in line for text, line in zip(expected, lines, strict=True)), lines


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (200, "03:20"),
        (86_399, "23:59:59"),
        (129_600, "1.5 days"),
        (23_861 * 3600 + 56 * 60 + 31, "994 days"),
    ],
)
def test_long_times_are_shown_in_days(seconds, text):
    assert format_duration(seconds) == text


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

WAITS_FOR = {
    "unknown model": {"unknown problem"},
    "unknown key 'batchsize'": {"unknown problem"},
    "problem.data.validation": {"unknown problem"},
    "only works for images": {
        *("unknown problem", "no copy of the data set absent", "problem.data.validation"),
        *("unknown key 'n_nodes'", "unknown key 'batchsize'"),
    },
    "does not report 'objective_gap'": {"unknown problem"},
    "'alpha' is not a setting": {"unknown problem"},
    "rename: 'DSGD'": {  # the label is not known yet
        *("unknown algorithm 'dgsd'", "unknown topology", "momentum: input should"),
        *("unknown problem", "unknown model", "unknown key 'batchsize'"),
        "problem.data.validation",
    },
}
"""For a mistake, the others that must be corrected before it can be seen."""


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
        for mistake in mistakes:
            if not WAITS_FOR.get(mistake, set()).intersection(mistakes):
                assert mistake in done.err, (mistakes, done.err)
        for line in done.err.splitlines() if mistakes else ():
            assert any(mistake in line for mistake in mistakes), (mistakes, line)
        return done.err

    return check


def test_the_suite_for_mixed_mistakes_is_valid(dry_run):
    dry_run([])


def test_a_dry_run_reports_mistakes_of_all_kinds_at_once(dry_run):
    waiting = ("unknown problem", "only works for images", "rename: 'DSGD'")
    errors = dry_run([mistake for mistake in MIXED if mistake not in waiting])
    line = WHOLE[: WHOLE.index("rename =")].count("\n") + 1
    assert f"line {line}: table 'details', rename: 'gardients' does not exist" in errors


@pytest.mark.parametrize("mistake", MIXED)
def test_one_mistake_causes_no_other_complaint(dry_run, mistake):
    dry_run([mistake])


@pytest.mark.parametrize("first", MIXED)
def test_a_mistake_only_hides_those_that_depend_on_it(dry_run, first):
    for second in MIXED:
        if first < second:
            dry_run([first, second])


FIRST_ATTEMPT = """\
name = "my paper"  # 2 mistakes

[run]
num_nodes = 16  # 1
epochs = 10  # 1
topology = { name = "random_regular", degree = 3, period = 1 }  # 1

[run.problem]
name = "classification"
model = "resnet-20"  # 1
data = { name = "libsvm", source = "w8a" }  # 1
batch = 64  # 1

[grid]
seeds = [0, 1, 2]  # 1

[[methods]]  # 1
algorithm = "d-sgd"  # 1

[[methods]]
algorithm = "extra"
optimizer = "adamw"  # 1

[tune]  # 1
lr = 0.1  # 1
metric = "val_acc"  # 1

[[table]]  # 1
values = "test_accuracy"  # 1
columns = ["algorithm_name", "test_accuracy_mean", "test_accuracy"]  # 2

[[figure]]
name = "my figure"  # 1
y = "test_acc"  # 1
x = "epoch"  # 1
"""


def test_a_first_attempt_gets_one_message_for_each_of_its_mistakes(run, write, tmp_path):
    lines = run(write(FIRST_ATTEMPT), "--dry-run", "--data", tmp_path).err.splitlines()
    assert len(lines) == sum(map(int, re.findall(r"# (\d)", FIRST_ATTEMPT))), lines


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
