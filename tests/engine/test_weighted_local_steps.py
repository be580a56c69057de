"""Local steps at nodes with shards of several sizes; McMahan's loop gives the expected values."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from watched import WatchedFleet

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.engine.fleet import Fleet

X = torch.randn(60, 3, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)


def classifier(weights="samples"):
    return tb.from_module(
        lambda: nn.Sequential(nn.Linear(3, 3)),
        (X, Y),
        (X, Y),
        validation=(X, Y),
        batch_size=4,
        partition_by={"name": "by_size", "shares": [1, 2, 9, 3], "weights": weights},
    )


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize(
    ("active", "steps", "weights"),
    [(4, 5, "samples"), (2, 5, "samples"), (2, 1, "samples"), (2, 5, "nodes")],
)
def test_fedavg_is_the_loop_of_mcmahan(active, steps, weights, compiled):
    spec = tb.RunSpec(
        algorithm={"name": "fedavg", "local_steps": steps},
        problem=classifier(weights),
        **{"nodes": 4, "active": active, "lr": 0.5, "rounds": 4, "weight_decay": 0.1},
    )
    sizes, server = [4, 8, 36, 12] if weights == "samples" else [1] * 4, []

    def compare(t, state, gradients):
        if t:
            models, shares = [], [sizes[node] for node in gradients[0].node]
            for a in range(active):
                layer = nn.Linear(3, 3)
                nn.utils.vector_to_parameters(server[-1].clone(), layer.parameters())
                sgd = torch.optim.SGD(layer.parameters(), lr=0.5, weight_decay=0.1)
                for ids in (gradient.data[a] for gradient in gradients):
                    sgd.zero_grad()
                    F.cross_entropy(layer(X[ids]), Y[ids]).backward()
                    sgd.step()
                models.append(nn.utils.parameters_to_vector(layer.parameters()).detach().numpy())
            expected = np.average(models, axis=0, weights=shares)
            np.testing.assert_allclose(as_torch(state["x"][0]), expected, atol=1e-5)
        server.append(as_torch(state["x"][0]))

    def as_torch(row):
        return torch.cat([p.flatten() for p in fleet.problem.state_dicts(row[None])[0].values()])

    fleet = WatchedFleet([spec], compare, compiled=compiled and native.available())
    fleet.advance()
    assert len(server) == 5


@pytest.mark.parametrize(
    "algorithm", ["fedavg", "local_sgd", "teleportation", "slowmo", "diloco", "noloco"]
)
def test_methods_with_local_steps_find_the_mean_over_all_samples(algorithm):
    site = np.repeat([0, 1], [10, 90])
    data = (np.ones((100, 1)), 1.0 * site)
    problem = tb.from_module(
        lambda: nn.Linear(1, 1, bias=False),
        data,
        data,
        validation=data,
        loss="mse",
        columns={"site": site},
        partition_by={"name": "by_column", "column": "site"},
    )
    method = {"name": algorithm, "local_steps": 4}
    spec = tb.RunSpec(algorithm=method, nodes=2, active=2, problem=problem, lr=0.2, rounds=50)
    assert tb.run(spec, keep="mean").state_dict()["weight"].item() == pytest.approx(0.9, abs=1e-3)


@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "fedavg", "active": 2},
        {"algorithm": "diloco", "optimizer": "adamw"},
        {"algorithm": {"name": "teleportation", "local_steps": 2}, "active": 3},
    ],
)
def test_replayed_rounds_in_a_fleet_equal_those_of_torch_alone(settings):
    spec = tb.RunSpec(problem=classifier(), nodes=4, lr=0.02, rounds=70, **settings)
    fleet = Fleet([spec.varied(seed=1), spec.varied(lr=0.01), spec], compiled=native.available())
    replayed = fleet.advance()[2]
    assert fleet.engine == "torch" or fleet.round_engine.tapes
    (alone,) = Fleet([spec]).advance()
    assert replayed.curves["objective"] == pytest.approx(alone.curves["objective"], rel=1e-4)
