"""Partitions read classes and node numbers as the files write them."""

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.record.corrections import faults_of

pytestmark = pytest.mark.usefixtures("wine")

GRADES = [3, 4, 5, 6, 7, 8]
MODELS = {"classification": {"model": "logistic"}, "logistic_regression": {"positive": [3]}}


@pytest.fixture
def wine(tmp_path, monkeypatch):
    """A table with 50 samples of each grade. A cellar has the grade 3 + its number."""
    rng = np.random.default_rng(0)
    rows = [
        f"{rng.normal(g):.3f},{g},{g - 3},{'abcdef'[g - 3]},{g - 3},{g + 7}" for g in GRADES * 50
    ]
    (tmp_path / "wine").mkdir()
    headings = "acid,grade,rank,letter,cellar,street"
    (tmp_path / "wine" / "wine.csv").write_text("\n".join([headings, *rows]))
    monkeypatch.setenv("TELEPORT_BENCH_DATA", str(tmp_path))


def run(partition, nodes=2, target="grade", name="classification", seed=0):
    data = {"name": "table", "source": "wine", "target": target, "inputs": ["acid"]}
    data["client"] = partition.get("column")
    problem = {"name": name, "data": data, "partition": partition} | MODELS[name]
    spec = tb.RunSpec(algorithm="dsgd", nodes=nodes, problem=problem, lr=0.1, rounds=2, seed=seed)
    return tb.run(spec), spec.resolve().problem


def grades_of_nodes(problem, nodes, seed=0):
    labels = problem.divided.labels
    return [
        sorted({GRADES[i] for i in labels[ids[ids >= 0]]}) for ids in problem.shards(seed, nodes)
    ]


def earlier_faults(record):
    made = record.made.model_copy(update={"code": record.made.code | {"corrections": 6}})
    return faults_of(record.model_copy(update={"made": made}), record.id)


@pytest.mark.parametrize(
    ("name", "target", "classes", "was_wrong"),
    [
        ("classification", "grade", [[3, 4], [4, 5]], True),
        ("logistic_regression", "grade", [[3, 4], [4, 5]], True),
        ("classification", "rank", [[0, 1], [1, 2]], False),
        ("classification", "letter", [[0, 1], [1, 2]], False),
        ("classification", "letter", [["a", "b"], ["b", "c"]], None),
    ],
)
def test_classes_are_labels_and_only_other_labels_outdate_a_record(
    name, target, classes, was_wrong
):
    record, problem = run({"name": "by_class", "classes": classes}, target=target, name=name)
    assert grades_of_nodes(problem, 2) == [[3, 4], [4, 5]]
    if was_wrong is not None:
        assert bool(earlier_faults(record)) == was_wrong


def test_a_rank_that_is_no_label_is_refused():
    with pytest.raises(tb.UserError, match=r"class 0, but the data have 6 labels \(3, 4, 5"):
        run({"name": "by_class", "classes": [[0], [3]]})


@pytest.mark.parametrize("name", MODELS)
def test_an_epoch_is_one_pass_over_the_samples_of_the_listed_classes(name):
    _, problem = run({"name": "by_class", "classes": [[3], [4, 5, 6]]}, name=name)
    n_samples = np.isin(problem.divided.labels, range(4)).sum()
    assert (problem.shards(0, 2) >= 0).sum() == n_samples
    batch_size = problem.batch_size if isinstance(problem.batch_size, int) else n_samples / 2
    assert problem.epochs(2, 10) == pytest.approx(10 * batch_size / n_samples)


@pytest.mark.parametrize("name", MODELS)
def test_a_column_of_node_numbers_is_not_shuffled(name):
    for seed in (0, 1):
        record, problem = run({"name": "by_column", "column": "cellar"}, 6, name=name, seed=seed)
        assert grades_of_nodes(problem, 6, seed) == [[grade] for grade in GRADES]
        assert earlier_faults(record) == ["by_column shuffled a column of node numbers"]


@pytest.mark.parametrize(("column", "nodes"), [("street", 6), ("cellar", 3)])
def test_other_values_are_shuffled_as_before(column, nodes):
    record, problem = run({"name": "by_column", "column": column}, nodes)
    assert grades_of_nodes(problem, nodes, 0) != grades_of_nodes(problem, nodes, 1)
    assert earlier_faults(record) == []
