"""Muon against torch.optim.Muon, and against the singular values that it should give."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from watched import WatchedFleet

import teleport_bench as tb
from teleport_bench.core.layers import with_roles
from teleport_bench.gradients.module import ModuleRows

DIGITS = {"name": "classification", "model": {"name": "mlp", "hidden": [96]}, "data": "digits"}


def first_direction(gradients: dict[str, Tensor]) -> list[Tensor]:
    muon = tb.OPTIMIZERS["muon"].component(hidden_only=False)
    muon.layers = tb.Layers.of({name: g.shape[1:] for name, g in gradients.items()})
    grad = muon.layers.join(gradients.values())
    kept = [torch.zeros_like(grad), torch.zeros_like(grad)]
    return muon.layers.split(muon.direction(grad, kept, torch.ones(len(grad), 1)))


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")
@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ({}, {}),
        ({"hidden_only": True}, {}),
        (
            {"beta": 0.8, "nesterov": False, "iterations": 3, "scale": "match_rms_adamw"},
            {"momentum": 0.8, "nesterov": False, "ns_steps": 3, "adjust_lr_fn": "match_rms_adamw"},
        ),
    ],
)
@pytest.mark.parametrize("rounded", [False, True])
def test_a_run_takes_the_steps_of_torch(
    ours: Any, theirs: Any, rounded: bool, compiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At the gradients of the run. Torch iterates in bfloat16, unless that is turned off here."""
    optimizer = {"name": "muon", "adamw_factor": 0.5, "hidden_only": False} | ours
    settings = {"nodes": 1, "problem": DIGITS, "lr": 0.02, "weight_decay": 0.1, "rounds": 10}
    run = tb.RunSpec(algorithm="dsgd", optimizer=optimizer, **settings)
    layers = run.resolve().problem.parameter_layers()
    seen = []

    def on_round(_: int, state: Any, gradients: Any) -> None:
        tensors = [state["x"], *(gradient.value for gradient in gradients)]
        seen.append([[layer[0].double() for layer in layers.split(x)] for x in tensors])

    WatchedFleet([run], on_round, compiled=compiled).advance()
    (start,), *rounds = seen
    parameters = [torch.nn.Parameter(x.clone()) for x in start]
    matrices, vectors = ([p for p in parameters if p.ndim == ndim] for ndim in (2, 1))
    assert {p.shape[0] > p.shape[1] for p in matrices} == {True, False}
    if ours.get("hidden_only"):
        vectors.append(matrices.pop())
    muon = torch.optim.Muon(matrices, lr=0.02, weight_decay=0.1, **theirs)
    adamw = torch.optim.AdamW(vectors, lr=0.01, weight_decay=0.1)
    if not rounded:  # older versions of torch call the method, and newer ones name the type
        monkeypatch.setattr(Tensor, "bfloat16", Tensor.clone)
        monkeypatch.setattr(torch, "bfloat16", torch.float64)
    for _, gradients in rounds:
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient
        muon.step()
        adamw.step()
    for first, last, expected in zip(start, rounds[-1][0], parameters, strict=True):
        assert (last - expected).norm() < (0.1 if rounded else 1e-4) * (last - first).norm()


def test_each_matrix_keeps_its_singular_vectors_and_gets_values_near_one() -> None:
    rng = np.random.default_rng(0)
    shapes = {"tall": (12, 3), "convolution": (4, 2, 3, 3), "bias": (5,), "scalar": ()}
    sizes = np.array([1e-3, 1, 1e3])  # of three models
    gradients = {
        name: torch.from_numpy((rng.normal(size=(*shape, 3)) * sizes).T.reshape(3, *shape))
        for name, shape in shapes.items()
    }
    tall, convolution, bias, scalar = first_direction(gradients)
    for name, found, factor in (("tall", tall, 2), ("convolution", convolution, 1)):
        U, s, V = np.linalg.svd(gradients[name].flatten(2).numpy(), full_matrices=False)
        s = s / np.linalg.norm(s, axis=1, keepdims=True)
        for _ in range(5):
            s = 3.4445 * s - 4.775 * s**3 + 2.0315 * s**5
        assert (np.abs(s - 1) < 0.35).all()
        np.testing.assert_allclose(found.flatten(2), factor * U * s[:, None] @ V, atol=1e-10)
    np.testing.assert_allclose(bias, gradients["bias"].sign(), atol=1e-2)
    np.testing.assert_allclose(scalar, gradients["scalar"].sign(), atol=1e-2)


def test_a_gradient_of_zero_gives_no_step() -> None:
    (direction,) = first_direction({"frozen": torch.zeros(2, 3, 4)})
    assert not direction.any()


def orthogonalised(head="own", **options):
    """Name the tensors of a language model whose first step is not AdamW's, which is a sign."""
    model = torch.nn.Sequential(
        torch.nn.Embedding(7, 4), torch.nn.Linear(4, 4), torch.nn.Linear(4, 7)
    )
    if head == "tied":
        model[2].weight = model[0].weight
    model[2].requires_grad_(head != "frozen")
    muon = tb.OPTIMIZERS["muon"].component(**options)
    muon.layers = layers = ModuleRows(lambda: model).layers
    grad = torch.from_numpy(np.random.default_rng(0).normal(size=(2, layers.n_params)))
    direction = muon.direction(grad, [0 * grad, 0 * grad], torch.ones(2, 1))
    pairs = zip(layers.names, layers.split(direction - grad.sign()), strict=True)
    return [name for name, difference in pairs if difference.abs().max() > 0.01]


@pytest.mark.parametrize("head", ["own", "tied", "frozen"])
def test_embeddings_and_the_last_layer_can_go_to_adamw(head):
    assert orthogonalised(head, hidden_only=True) == ["1.weight"]


def test_embeddings_and_the_head_are_only_orthogonalised_on_request():
    assert orthogonalised() == ["1.weight"]
    assert orthogonalised(hidden_only=False) == ["0.weight", "1.weight", "2.weight"]


def test_layers_can_be_named_for_adamw():
    assert orthogonalised(hidden_only=False, adamw_layers=["0.weight", "1.weight"]) == ["2.weight"]
    with pytest.raises(tb.UserError, match=r"has '0\.weigth'.*0\.weight"):
        orthogonalised(adamw_layers=["0.weigth"])


PARTS = {
    "tokens": lambda: torch.nn.Embedding(7, 4),
    "pos_embed": lambda: torch.nn.Parameter(torch.zeros(1, 5, 4)),
    "attention": lambda: torch.nn.MultiheadAttention(4, 1),
    "body": lambda: torch.nn.Linear(4, 4),
    "head": lambda: torch.nn.Linear(4, 3),
    "decoder": lambda: torch.nn.Linear(4, 7),
}


@pytest.mark.parametrize(
    ("order", "missed"),
    [
        ("body decoder tokens", ["decoder.weight"]),
        ("decoder body tokens", ["decoder.weight"]),
        ("head attention body", ["head.weight"]),
        ("pos_embed tokens attention decoder", ["pos_embed"]),
        ("pos_embed body head tokens", ["head.weight", "pos_embed"]),
        ("tokens attention body head", []),
    ],
)
def test_hidden_only_names_the_heads_and_tables_that_it_misses(order, missed):
    model = torch.nn.Module()
    for name in order.split():
        setattr(model, name, PARTS[name]())
    layers = with_roles(tb.Layers.of({k: p.shape for k, p in model.named_parameters()}), model)

    def step(**options):
        muon = tb.OPTIMIZERS["muon"].component(hidden_only=True, **options)
        muon.layers = layers
        grad = torch.ones(1, layers.n_params)
        muon.direction(grad, [0 * grad, 0 * grad], torch.ones(1, 1))

    if missed:
        with pytest.warns(RuntimeWarning) as caught:
            step()
        assert json.loads(str(caught[0].message).partition("adamw_layers = ")[2]) == missed
    step(adamw_layers=missed)  # any warning is an error


@pytest.mark.parametrize(
    ("problem", "remedy"),
    [
        ({"name": "classification", "model": "logistic", "data": "digits"}, "hidden_only = false"),
        ("quadratic", "use adamw"),
    ],
)
def test_a_model_without_a_hidden_matrix_is_refused_before_training(problem, remedy, tmp_path):
    run = {"nodes": 2, "problem": problem, "optimizer": "muon", "lr": 0.01, "rounds": 2}
    spec = tb.RunSpec(algorithm="dsgd", **run)  # a stored one can still be read
    with pytest.raises(tb.UserError, match=f"no hidden matrix.*{remedy}"):
        tb.run(spec)
    methods = [{"algorithm": "dsgd"}, {"algorithm": "dsgd", "optimizer": "sgd", "label": "SGD"}]
    with pytest.raises(tb.UserError, match="no hidden matrix"):
        tb.run_suite({"title": "Muon", "run": run, "method": methods}, tmp_path, progress=False)
