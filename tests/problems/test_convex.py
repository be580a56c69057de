"""Logistic regression and least squares, against scikit-learn, SciPy and autograd."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy import sparse
from sklearn import linear_model
from sklearn.datasets import dump_svmlight_file
from sklearn.metrics import log_loss

import teleport_bench as tb
from teleport_bench.core.data_folders import DATA_VARIABLE
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA, clear_component_caches
from teleport_bench.engine.fleet import Fleet
from teleport_bench.execution.preflight import mistakes_with_data
from teleport_bench.problems.convex import objective as objective_module
from teleport_bench.problems.convex.losses import LogisticLoss, SquaredLoss
from teleport_bench.problems.convex.problems import LeastSquares

PROBLEMS = ["logistic_regression", "least_squares"]
DENSE = {"name": "npz", "source": "dense"}
SPARSE = {"name": "libsvm", "source": "sparse"}
UNEVEN = {"name": "by_size", "shares": [1, 3]}
RING = (np.eye(4) + np.roll(np.eye(4), 1, 0) + np.roll(np.eye(4), -1, 0)) / 3


def samples_of(data: dict[str, str], size: int = 240) -> tuple[np.ndarray, np.ndarray]:
    """Return features, of which few are nonzero for LIBSVM, and noisy labels -1 and +1."""
    rng = np.random.default_rng(size)
    inputs = rng.standard_normal((size, 8)).round(6)
    if data == SPARSE:
        inputs *= 2 * (rng.random(inputs.shape) < 0.2)
    return inputs, np.sign(inputs @ np.linspace(-1, 1, 8) + rng.standard_normal(size))


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    np.savez(tmp_path / "dense.npz", *samples_of(DENSE))
    dump_svmlight_file(*samples_of(SPARSE), str(tmp_path / "sparse"), zero_based=False)
    dump_svmlight_file(*samples_of(SPARSE, 50), str(tmp_path / "sparse.t"), zero_based=False)
    clear_component_caches()


def spec_of(name: str, run: dict[str, Any] | None = None, **options: Any) -> tb.RunSpec:
    problem = {"name": name, "data": DENSE, "l2": 0.05} | options
    usual = {"algorithm": "dsgd", "nodes": 4, "lr": 0.3, "rounds": 10, "precision": "float64"}
    return tb.RunSpec(problem=problem, **usual | (run or {}))


def minimiser_of(loss: Any, inputs: Any, targets: np.ndarray, l2: float) -> np.ndarray:
    weights = np.full(len(targets), 1 / len(targets))
    return objective_module.Objective(loss, inputs, targets, weights, l2).minimiser


def loss_by_torch(name: str, x: torch.Tensor, inputs: Any, targets: Any) -> torch.Tensor:
    """Return the loss of each sample."""
    predictions = torch.from_numpy(inputs) @ x
    if name == "least_squares":
        return 0.5 * (predictions - torch.from_numpy(targets)) ** 2
    labels = torch.from_numpy(targets)
    return torch.nn.functional.soft_margin_loss(predictions, labels, reduction="none")


def solve_by_sklearn(name: str, inputs: Any, targets: Any, l2: float, weights: Any) -> np.ndarray:
    if name == "least_squares":
        model = linear_model.Ridge(alpha=l2, fit_intercept=False, solver="svd")
    else:
        model = linear_model.LogisticRegression(
            fit_intercept=False, solver="newton-cholesky", tol=1e-14
        )
        weights = weights / l2  # versions differ in their name for the strength of the penalty
    return model.fit(inputs, targets, sample_weight=weights).coef_.ravel()


@pytest.mark.parametrize("name", PROBLEMS)
@pytest.mark.parametrize("data", [DENSE, SPARSE], ids=["dense", "sparse"])
@pytest.mark.parametrize("factorised", [512, 0], ids=["factorised", "conjugate_gradients"])
def test_the_minimum_is_that_of_scikit_learn(
    name: str, data: dict[str, str], factorised: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objective_module, "MAX_FACTORISED", factorised)
    inputs, targets = samples_of(data)
    objective = spec_of(name, data=data).resolve().problem.objective(0, 4)
    expected = solve_by_sklearn(name, inputs, targets, 0.05, np.full(240, 1 / 240))
    np.testing.assert_allclose(objective.minimiser, expected, rtol=0, atol=1e-12)
    loss = loss_by_torch(name, torch.from_numpy(expected), inputs, targets).mean().item()
    assert objective.minimum == pytest.approx(loss + 0.025 * expected @ expected, rel=1e-14)
    largest_curvature = 1 if name == "least_squares" else 0.25
    smoothness = largest_curvature * np.linalg.norm(inputs, 2) ** 2 / 240 + 0.05
    assert objective.smoothness == pytest.approx(smoothness, rel=1e-9)


@pytest.mark.parametrize("name", PROBLEMS)
@pytest.mark.parametrize("data", [DENSE, SPARSE], ids=["dense", "sparse"])
@pytest.mark.parametrize("batch_size", ["full", 5])
@pytest.mark.parametrize("partition", ["iid", UNEVEN], ids=["equal", "uneven"])
def test_iterates_and_metrics_are_those_of_a_loop_with_autograd(
    name: str, data: dict[str, str], batch_size: Any, partition: Any, compiled: bool
) -> None:
    spec = spec_of(name, data=data, batch_size=batch_size, partition=partition)
    fleet = Fleet([spec], compiled=compiled)
    assert (fleet.engine == "compiled") == compiled
    (outcome,) = fleet.advance()
    inputs, targets = samples_of(data)
    shards = [shard[shard >= 0] for shard in spec.resolve().problem.shards(0, 4)]

    def objective(x: torch.Tensor, ids: Any) -> torch.Tensor:
        return loss_by_torch(name, x, inputs[ids], targets[ids]).mean() + 0.025 * x @ x

    def gradient_of(x: torch.Tensor, ids: Any) -> torch.Tensor:
        return torch.autograd.functional.jacobian(lambda x: objective(x, ids), x)

    x = torch.zeros(4, 8, dtype=torch.float64)
    for t in range(10):
        batches = shards if batch_size == "full" else fleet.context.draws.data[t].numpy()
        for i, shard in enumerate(shards):
            assert set(batches[i]) <= set(shard)
            x[i] -= 0.3 * len(shard) / 60 * gradient_of(x[i], batches[i])
        x = torch.from_numpy(RING) @ x
    np.testing.assert_allclose(fleet.final, x, rtol=0, atol=1e-14)
    optimum = torch.from_numpy(solve_by_sklearn(name, inputs, targets, 0.05, np.full(240, 1 / 240)))
    value = objective(x.mean(0), slice(None))
    gradient = gradient_of(x.mean(0), slice(None))
    expected = {
        "objective": value,
        "objective_gap": value - objective(optimum, slice(None)),
        "gradient_norm2": gradient @ gradient,
        "distance_rows": (x - optimum).square().sum(1).mean(),
        "epochs": 10 if batch_size == "full" else 10 * 5 / 60,
    }
    for metric, number in expected.items():
        assert outcome.curves[metric][-1] == pytest.approx(float(number), rel=1e-8), metric


@pytest.mark.parametrize("name", PROBLEMS)
@pytest.mark.parametrize(
    "partition",
    [{"name": "by_class", "pieces": 1}, UNEVEN | {"weights": "nodes"}, UNEVEN, "overlapping"],
    ids=["sorted", "mean_of_nodes", "mean_of_samples", "overlapping"],
)
def test_an_exact_method_reaches_the_solved_minimum(name: str, partition: Any) -> None:
    """Seven nodes leave samples over, and the weight decay moves the minimum."""
    run = {"algorithm": "nids", "nodes": 7, "topology": "complete", "weight_decay": 0.6}
    record = tb.run(spec_of(name, run | {"rounds": 200, "eval_every": 200}, partition=partition))
    assert record.final("distance_rows") < 1e-26
    assert 0 <= record.final("objective_gap") < 1e-26


def test_a_tiny_gap_is_the_quadratic_form_of_the_hessian() -> None:
    objective = spec_of("logistic_regression").resolve().problem.objective(0, 4)
    optimum = torch.from_numpy(objective.minimiser)
    hessian = torch.autograd.functional.hessian(
        lambda x: loss_by_torch("logistic", x, *samples_of(DENSE)).mean() + 0.025 * x @ x, optimum
    )
    x = optimum + 1e-10
    expected = (x - optimum) @ hessian @ (x - optimum) / 2
    assert objective.gap(x.numpy()) == pytest.approx(float(expected), rel=1e-5, abs=0)


@pytest.mark.parametrize("name", PROBLEMS)
@pytest.mark.parametrize("data", [DENSE, SPARSE], ids=["dense", "sparse"])
@pytest.mark.parametrize("options", [{}, {"batch_size": 3, "batches": "shuffle"}], ids=str)
def test_runs_have_the_same_bits_together_as_alone(
    name: str, data: dict[str, str], options: dict[str, Any]
) -> None:
    run = {"algorithm": "teleportation", "active": 2, "precision": "ieee", "rounds": 4}
    spec = spec_of(name, run, data=data, partition=UNEVEN, **options)
    specs = [spec, spec.varied(seed=1, nodes=5), spec.varied(lr=0.1)]
    assert [r.curves for r in tb.run_fleet(specs)] == [tb.run(each).curves for each in specs]


def test_a_loss_of_the_user_is_not_mistaken_for_the_one_in_cpp(monkeypatch) -> None:
    class Halved(SquaredLoss):
        def slope(self, z, b):
            return (z - b) / 2

    expected = tb.run(spec_of("least_squares", {"lr": 0.15}, l2=0.0, batch_size=4), keep="mean")
    monkeypatch.setattr(LeastSquares, "loss", Halved())
    record = tb.run(spec_of("least_squares", l2=0.0, batch_size=4), keep="mean")
    torch.testing.assert_close(record.state_dict(), expected.state_dict())


def test_the_cost_of_a_full_gradient_follows_the_size_of_a_shard() -> None:
    problem = spec_of("logistic_regression").resolve().problem
    # two products and two sums for each entry, and one of each for a parameter's l2 term
    assert [problem.operations_at(n) for n in (1, 4)] == [4 * 240 * 8 + 16, 4 * 60 * 8 + 16]
    assert spec_of("least_squares").resolve().problem.operations_at(4) == 2 * 8 * 9


def test_the_minimum_is_solved_once_for_all_seeds_and_sizes() -> None:
    problem = spec_of("logistic_regression").resolve().problem
    assert problem.objective(0, 4) is problem.objective(1, 6)
    assert problem.objective(0, 4) is not problem.objective(0, 4, weight_decay=0.1)


def test_test_metrics_are_those_of_scikit_learn() -> None:
    run = {"metrics": ["test_loss", "test_accuracy"]}
    record = tb.run(spec_of("logistic_regression", run, data=SPARSE), keep="mean")
    inputs, targets = samples_of(SPARSE, 50)
    scores = torch.from_numpy(inputs) @ record.state_dict()["x"]
    assert record.final("test_loss") == pytest.approx(log_loss(targets, scores.sigmoid()))
    assert record.final("test_accuracy") == np.mean(np.where(scores > 0, 1, -1) == targets)
    with pytest.raises(UserError, match="dense has no test set"):
        Fleet([spec_of("logistic_regression", run)]).advance()


@pytest.mark.parametrize("convert", [np.asarray, sparse.csr_matrix])
def test_dependent_features_and_an_intercept_give_the_solution_of_least_norm(convert: Any) -> None:
    inputs, targets = samples_of(SPARSE)
    inputs = np.column_stack([inputs, 3 * inputs[:, 0], np.zeros(240), 1e-4 * inputs[::-1, 1]])
    DATA.register("mine")(lambda: (convert(inputs), targets + 2))
    problem = spec_of("least_squares", data="mine", l2=0.0, intercept=True).resolve().problem
    expected = np.linalg.lstsq(np.column_stack([inputs, np.ones(240)]), targets + 2)[0]
    np.testing.assert_allclose(problem.objective(0, 4).minimiser, expected, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("n_separable", [0, 1, 240])
def test_without_l2_separable_samples_are_refused(n_separable: int) -> None:
    inputs, targets = samples_of(DENSE)
    telltale = targets * (np.arange(240) < n_separable)
    DATA.register("mine")(lambda: (np.column_stack([inputs, telltale]), targets))
    fleet = Fleet([spec_of("logistic_regression", data="mine", l2=0.0)])
    if n_separable:
        with pytest.raises(UserError, match="has no minimum on these data"):
            fleet.advance()
    else:
        assert fleet.advance()[0].curves["objective_gap"][-1] > 0


def test_images_of_several_classes_need_the_positive_ones() -> None:
    with pytest.raises(UserError, match=r"10 labels .0, 1, .*expected two: .* 'positive'"):
        spec_of("logistic_regression", data="digits").check()
    with pytest.raises(UserError, match=r"but positive = \[11\]"):
        spec_of("logistic_regression", data="digits", positive=[11]).check()
    run = {"metrics": ["test_accuracy"], "rounds": 200, "eval_every": 200}
    record = tb.run(spec_of("logistic_regression", run, data="digits", positive=[0], l2=1e-3))
    assert record.final("test_accuracy") > 0.97


def test_a_run_that_diverges_is_recorded_as_such() -> None:
    record = tb.run(spec_of("least_squares", {"lr": 1e30, "rounds": 40, "eval_every": 40}))
    assert record.status == "diverged"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batches": "shuffle"}, "no effect on full gradients"),
        ({"batches": "shuffle", "batch_size": 61}, "more than the 60 samples"),
        ({"data": DENSE | {"validation": 0.2}}, "has no validation metrics"),
    ],
)
def test_options_without_a_meaning_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        spec_of("least_squares", **options).check()


@pytest.mark.parametrize(
    "lines",
    [
        "1 1:1\n-1 1:1\n1 1:1\n-1 1:1 2:1\n",  # a feature of one class
        "1 1:2 2:1\n-1 1:1 2:2\n1 1:3 2:1\n-1 1:1 2:3\n",  # separable
        "1 1:2 2:1\n-1 1:1 2:2\n1 1:1 2:1\n-1 1:1 2:1\n",  # separable in two samples
    ],
)
def test_a_run_without_a_minimum_is_refused_before_it_starts(lines: str, tmp_path: Path) -> None:
    (tmp_path / "few").write_text(lines)
    spec = spec_of("logistic_regression", data={"name": "libsvm", "source": "few"}, l2=0)
    with pytest.raises(UserError, match=r"no minimum .* l2 = 1e-4"):
        tb.run(spec)
    assert len(mistakes_with_data([spec])) == 1
    decayed = spec.varied(weight_decay=0.01)
    assert not mistakes_with_data([decayed])
    assert tb.run(decayed).status == "finished"


@pytest.mark.parametrize("fallback", [0, 4096])
@pytest.mark.parametrize("l2", [0, 1e-4])
@pytest.mark.parametrize("loss", [SquaredLoss(), LogisticLoss()])
def test_many_badly_scaled_features_have_the_factorised_minimum(
    loss: Any, l2: float, fallback: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(600, 60)) * (rng.random((600, 60)) < 0.2) * np.logspace(-2, 6, 60)
    targets = np.sign(rng.normal(size=600))
    expected = minimiser_of(loss, inputs, targets, l2)
    monkeypatch.setattr(objective_module, "MAX_FACTORISED", 8)
    monkeypatch.setattr(objective_module, "MAX_FALLBACK", fallback)
    assert minimiser_of(loss, sparse.csr_array(inputs), targets, l2) == pytest.approx(
        expected, rel=1e-8, abs=0
    )


@pytest.mark.parametrize("n_samples", [30, 300])
@pytest.mark.parametrize("powers", [0, 1, 5])
def test_many_dependent_features_have_the_minimiser_of_least_norm(
    n_samples: int, powers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objective_module, "MAX_FACTORISED", 8)
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(n_samples, 60)) * np.logspace(0, powers, 60)
    inputs[:, 1] = 0
    inputs[:, 2] = 2 * inputs[:, 30]
    targets = rng.normal(size=n_samples)
    expected = np.linalg.lstsq(inputs, targets)[0]
    error = minimiser_of(SquaredLoss(), inputs, targets, 0) - expected
    assert np.linalg.norm(error) < 1e-7 * np.linalg.norm(expected)


def test_a_label_gives_the_same_id_as_an_integer_and_as_a_float() -> None:
    ids = {spec_of("logistic_regression", positive=[label]).id for label in (1, 1.0, np.int64(1))}
    assert len(ids) == 1


@pytest.mark.parametrize("fallback", [50, 4096])
def test_more_badly_scaled_features_than_samples_have_the_minimum_of_the_dual(
    fallback: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objective_module, "MAX_FACTORISED", 8)
    monkeypatch.setattr(objective_module, "MAX_FALLBACK", fallback)
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(50, 150)) * (rng.random((50, 150)) < 0.1) * np.logspace(0, 5, 150)
    targets = rng.normal(size=50)
    expected = inputs.T @ np.linalg.solve(inputs @ inputs.T + 50e-4 * np.eye(50), targets)
    x = minimiser_of(SquaredLoss(), sparse.csr_array(inputs), targets, 1e-4)
    assert np.linalg.norm(x - expected) < 1e-6 * np.linalg.norm(expected)


@pytest.mark.parametrize("data", [DENSE, SPARSE], ids=["dense", "sparse"])
def test_a_rotation_changes_adam_but_not_gradient_descent(data):
    def gaps(optimizer):
        run = {"optimizer": optimizer}
        specs = [spec_of("logistic_regression", run, data=data, rotate=r) for r in (False, True)]
        return [tb.run(spec).final("objective_gap") for spec in specs]

    plain, rotated = gaps("sgd")
    assert rotated == pytest.approx(plain, rel=1e-6)
    plain, rotated = gaps("adamw")
    assert rotated != pytest.approx(plain, rel=0.01)
