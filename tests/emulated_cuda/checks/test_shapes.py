"""The largest fleets of the `versus` suites keep the limits of a T4, judged by their shapes."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from emulated_cuda.device import limits, rules
from emulated_cuda.process import ROOT
from teleport_bench import RunSpec, Suite
from teleport_bench.engine.groups import fleet_bytes, group
from teleport_bench.execution.memory import needed_bytes
from teleport_bench.models import classifiers, layers
from teleport_bench.record import Store

pytestmark = pytest.mark.gpu


class Limited(TorchDispatchMode):
    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        names = (argument.name for argument in op._schema.arguments)
        rules.enforce_sizes(op.overloadpacket.__name__, dict(zip(names, args, strict=False)))
        return op(*args, **(kwargs or {}))


@pytest.fixture
def launch(monkeypatch):
    """Computes gradients as on CUDA, of tensors without memory."""
    monkeypatch.setattr(layers, "GROUPED", ("meta",))

    def launch(model, rows, batch, shape):
        with torch.device("meta"), Limited():
            x, images = torch.empty(rows, model.n_params), torch.empty(rows, batch, *shape)
            labels = torch.empty(rows, batch, dtype=torch.int64)
            assert model.gradients(x, images, labels).shape == x.shape

    return launch


def test_more_activations_than_32_bits_can_count(launch):
    launch(classifiers.lenet((3, 32, 32), 10), 16_000, 32, (3, 32, 32))


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(path.stem for path in ROOT.glob("suites/versus/*.toml")))
def test_the_largest_fleet_of_each_problem(name, launch, require_data):
    require_data("cifar10")
    device = torch.device("cuda", 0)
    records = Store(ROOT / "results/versus" / name).read().values()
    specs = [RunSpec(**record.spec) for record in records] or [
        run.spec for run in Suite.load(f"versus/{name}").all_runs()
    ]
    fleets = [
        (sum(s.n_active for s in fleet), fleet) for fleet in group(specs, fleet_bytes(device))
    ]
    fleets.sort(key=lambda pair: pair[0])
    largest = {(fleet[0].problem, fleet[0].algorithm["name"]): (n, fleet) for n, fleet in fleets}
    assert largest
    for rows, fleet in largest.values():
        problem = fleet[0].resolve().problem
        if name != "quadratics":
            launch(problem.built.model, rows, problem.batch_size, problem.input_shape)
        if name == "trained":  # its fleets need up to 41 GB, and are halved until they fit
            fleet = [max(fleet, key=lambda spec: spec.n_active)]
        assert needed_bytes(fleet, device, compiled=True) < limits.MEMORY_BYTES
