"""The ops under torch.compile, torch.func and autograd, and the choice of a backend."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.masked
from torch import Tensor
from torch._dynamo.testing import CompileCounterWithBackend
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.autograd import forward_ad

import teleport_kernels as tk
from teleport_kernels import backends, torch_ops
from teleport_kernels.backends import cpu, reference


def graph(k: int = 6, seed: int = 0) -> tk.Mixing:
    """Return a directed graph with an empty row and a full one."""
    rng = torch.Generator().manual_seed(seed)
    W = torch.randn(k, k, generator=rng) * (torch.rand(k, k, generator=rng) < 0.5)
    W[0], W[1] = 0, 1 / k
    return tk.Mixing.from_dense(W)


def normal(*shape: int, dtype: torch.dtype = torch.float64) -> Tensor:
    return torch.randn(*shape, dtype=dtype, generator=torch.Generator().manual_seed(1))


SOURCE = torch.tensor([3, 3, 0, 1, 7, 3])


@pytest.mark.parametrize(("source", "grad"), [(None, False), (SOURCE, True)])
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # which opcheck itself reads
def test_the_linear_op_passes_torch_s_checks(source: Tensor | None, grad: bool) -> None:
    x = normal(6 if source is None else 8, 5).requires_grad_(grad)
    torch.library.opcheck(torch_ops.teleport_mix, (x, graph().tensors(), source, True, None))


def test_the_op_that_writes_passes_torch_s_checks() -> None:
    x, g, m, out = (normal(n, 5) for n in (8, 6, 6, 9))
    target = torch.tensor([8, 0, 2, 5, 1, 7])
    lr = torch.full((6,), 0.1, dtype=torch.float64)
    parts = graph().tensors()
    step = (g, lr, m, torch.tensor(0.9), True, torch.tensor(0.1))
    torch.library.opcheck(torch_ops.mix_into, (x, parts, out, SOURCE, target, True, None, *step))
    none = (None, None, None, None, False, None)
    torch.library.opcheck(torch_ops.mix_into, (x, parts, out, SOURCE, target, True, None, *none))


def test_consensus_passes_torch_s_checks() -> None:
    torch.library.opcheck(torch_ops.consensus, (normal(6, 300), torch.tensor([0, 2, 6]), None))


@pytest.mark.parametrize("source", [None, SOURCE])
def test_derivatives_equal_finite_differences(source: Tensor | None) -> None:
    x = normal(6 if source is None else 8, 3).requires_grad_()

    def mixed(x: Tensor) -> Tensor:
        return tk.teleport_mix(x, graph(), source=source)

    assert torch.autograd.gradcheck(mixed, x)
    assert torch.autograd.gradgradcheck(mixed, x)


@pytest.mark.parametrize("in_dim", [0, 1, 2])
@pytest.mark.parametrize("source", [None, SOURCE])
def test_vmap_has_the_bits_of_a_loop(in_dim: int, source: Tensor | None) -> None:
    x, mixing = normal(4, 6 if source is None else 8, 5, dtype=torch.float32), graph()
    expected = torch.stack([tk.teleport_mix(row, mixing, source=source) for row in x])
    batched = x.movedim(0, in_dim)
    found = torch.vmap(lambda x: tk.teleport_mix(x, mixing, source=source), in_dims=in_dim)
    assert torch.equal(found(batched), expected)


def test_vmap_over_the_matrix_or_the_source_is_refused_with_a_remedy() -> None:
    x, mixing, sources = normal(6, 5), graph(), torch.stack([SOURCE % 6, SOURCE % 5])
    with pytest.raises(ValueError, match="use block_diag"):
        torch.vmap(lambda s: tk.teleport_mix(x, mixing, source=s))(sources)


def test_gradients_through_vmap_equal_those_of_a_loop() -> None:
    x, weight, mixing = normal(4, 6, 5), normal(6, 5), graph()

    def loss(x: Tensor) -> Tensor:
        return (weight * tk.gossip_mix(x, mixing) ** 2).sum()

    found = torch.vmap(torch.func.grad(loss))(x)
    torch.testing.assert_close(found, torch.stack([torch.func.grad(loss)(row) for row in x]))


@pytest.mark.parametrize("source", [None, SOURCE])
def test_forward_mode_mixes_the_tangent(source: Tensor | None) -> None:
    n = 6 if source is None else 8
    x, tangent, mixing = normal(n, 5), normal(n, 5).flip(0), graph()

    def mixed(x: Tensor) -> Tensor:
        return tk.teleport_mix(x, mixing, source=source)

    value, derivative = torch.func.jvp(mixed, (x,), (tangent,))
    assert torch.equal(value, mixed(x))
    assert torch.equal(derivative, mixed(tangent))
    with forward_ad.dual_level():
        dual = mixed(forward_ad.make_dual(x, tangent))
        assert torch.equal(forward_ad.unpack_dual(dual).tangent, mixed(tangent))
    torch.testing.assert_close(torch.func.jacfwd(mixed)(x), torch.func.jacrev(mixed)(x))
    batch = torch.stack([tangent, x])
    found = torch.vmap(lambda t: torch.func.jvp(mixed, (x,), (t,))[1])(batch)
    assert torch.equal(found, torch.stack([mixed(t) for t in batch]))
    check = {"check_forward_ad": True, "check_batched_forward_grad": False}
    assert torch.autograd.gradcheck(mixed, x.requires_grad_(), **check)


def transformed(transform: str, op: Callable[[Tensor], Any]) -> Any:
    x = normal(6, 5)
    if transform == "vmap":
        return torch.vmap(op)(torch.stack([x, x]))
    if transform == "jvp":
        return torch.func.jvp(op, (x,), (x,))
    if transform == "grad":
        return torch.func.grad(lambda x: torch.as_tensor(op(x)).sum())(x)
    if transform == "vmap of grad":
        return torch.vmap(torch.func.grad(lambda x: op(x).sum()))(torch.stack([x, x]))
    with forward_ad.dual_level():
        return op(forward_ad.make_dual(x, x.clone()))


@pytest.mark.parametrize("transform", ["vmap", "jvp", "grad", "vmap of grad", "dual"])
@pytest.mark.parametrize("argument", ["x", "grad", "lr", "momentum", "into", "consensus"])
def test_unsupported_transforms_are_refused_with_a_remedy(transform: str, argument: str) -> None:
    if argument == "consensus" and transform == "vmap":
        return
    x, mixing = normal(6, 5), graph()

    def op(given: Tensor) -> Tensor:
        if argument == "into":
            return tk.gossip_mix(given, mixing, out=torch.empty_like(x))
        if argument == "consensus":
            return tk.consensus(given)[1]
        rows = {"x": x, "grad": x.clone(), "lr": 0.1}
        rows |= {argument: given[:, 0]} if argument == "lr" else {argument: given}
        return tk.sgd_mix(mixing=mixing, **rows)

    with pytest.raises(ValueError, match=r"has no (vmap|derivative): (use|call|differentiate)"):
        transformed(transform, op)


@pytest.mark.parametrize("groups", [None, torch.tensor([0, 0, 0, 1, 1, 2])])
def test_vmap_of_consensus_equals_a_loop(groups: Tensor | None) -> None:
    x = normal(4, 6, 5)
    expected = [tk.consensus(row, groups) for row in x]
    for in_dim in (0, 1):
        found = torch.vmap(lambda x: tk.consensus(x, groups), in_dims=in_dim)(x.movedim(0, in_dim))
        for part, parts in zip(found, zip(*expected, strict=True), strict=True):
            assert torch.equal(part, torch.stack(parts))


def test_ops_on_meta_only_return_shapes() -> None:
    x, mixing = torch.empty(6, 5, device="meta"), graph().to("meta")
    source = torch.empty(6, dtype=torch.int64, device="meta")
    results = [
        tk.gossip_mix(x, mixing),
        tk.teleport_mix(torch.empty(9, 5, device="meta"), mixing, source=source),
        tk.sgd_mix(x, x.clone(), mixing, lr=0.1, momentum=x.clone(), beta=0.9),
    ]
    assert {(r.device.type, r.shape) for r in results} == {("meta", (6, 5))}
    mean, distance = tk.consensus(x)
    assert (mean.shape, distance.shape) == ((5,), ())


def test_fake_tensors_are_mixed_as_fake_tensors_or_refused() -> None:
    x, mixing = normal(6, 5), graph()
    with FakeTensorMode(allow_non_fake_inputs=True):
        assert isinstance(tk.gossip_mix(x, mixing), FakeTensor)
        assert isinstance(tk.sgd_mix(x, x.clone(), mixing, lr=0.1), FakeTensor)
    with pytest.raises(ValueError, match="the ops do not support FakeTensor: use plain tensors"):
        tk.gossip_mix(FakeTensorMode().from_tensor(x), mixing)
    with FakeTensorMode(), pytest.raises(ValueError, match="the ops do not support this mode"):
        tk.gossip_mix(x, mixing)
    with FakeTensorMode(), pytest.raises(ValueError, match="W must be a plain tensor"):
        tk.Mixing.from_dense(torch.eye(3))


@pytest.mark.filterwarnings("ignore:The PyTorch API of MaskedTensors:UserWarning")
@pytest.mark.filterwarnings("ignore:.* is not implemented in __torch_dispatch__:UserWarning")
def test_tensors_without_support_for_other_ops_are_refused() -> None:
    x = torch.masked.masked_tensor(normal(6, 5), normal(6, 5) > 0)
    plain, mixing = normal(6, 5), graph()
    for call in (
        lambda: tk.gossip_mix(x, mixing),
        lambda: tk.gossip_mix(plain, mixing, out=x),
        lambda: tk.sgd_mix(x, plain, mixing, lr=0.1),
        lambda: tk.consensus(x),
    ):
        with pytest.raises(ValueError, match="the ops do not support MaskedTensor: use plain"):
            call()


def test_the_registered_ops_check_their_arguments() -> None:
    ops, x, parts = torch.ops.teleport_kernels, normal(6, 5), graph().tensors()
    none = (None, None, None, None, False, None)
    for call in (
        lambda: ops.teleport_mix(x, [part.int() for part in parts], None, True, None),
        lambda: ops.teleport_mix(x, parts[:3], None, True, None),
        lambda: ops.teleport_mix(x[:3], parts, None, True, None),
        lambda: ops.mix_into(x, parts, x[:3].clone(), None, None, True, None, *none),
        lambda: ops.mix_into(x, parts, x.clone(), None, None, True, None, x.clone(), *none[1:]),
        lambda: ops.consensus(x, torch.tensor([0, 9]), None),
        lambda: ops.consensus(x, torch.tensor([0.0, 6.0]), None),
    ):
        with pytest.raises(ValueError, match=r"must|needs"):
            call()


def everything(x: Tensor, g: Tensor, m: Tensor, out: Tensor, mixing: tk.Mixing) -> list[Tensor]:
    target = torch.arange(6) + 1
    mixed = tk.sgd_mix(2 * x, g, mixing, lr=0.1, momentum=m, beta=0.9, target=target, out=out)
    mean, distance = tk.consensus(mixed)
    return [tk.gossip_mix(x, mixing) + 1, mean, distance, mixed, m]


def test_one_compiled_graph_has_the_bits_of_eager_calls() -> None:
    torch.compiler.reset()
    compiled = torch.compile(everything, fullgraph=True, backend="aot_eager")
    for seed in (0, 3):  # another matrix takes the same graph
        x, g, m, out = (normal(n, 50, dtype=torch.float32) for n in (6, 6, 6, 9))
        again, out_again = m.clone(), out.clone()
        expected = everything(x, g, m, out, graph(seed=seed))
        found = compiled(x, g, again, out_again, graph(seed=seed))
        assert all(map(torch.equal, found, expected, strict=True))
        assert torch.equal(out, out_again)


def test_compiled_derivatives_equal_eager_ones() -> None:
    torch.compiler.reset()
    mixing = graph()

    def loss(x: Tensor) -> Tensor:
        return (tk.teleport_mix(x, mixing, source=SOURCE) ** 2).sum()

    x, y = normal(8, 5).requires_grad_(), normal(8, 5).requires_grad_()
    loss(x).backward()
    torch.compile(loss, fullgraph=True, backend="aot_eager")(y).backward()
    torch.testing.assert_close(x.grad, y.grad)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch's own
def test_inductor_has_the_bits_of_eager_calls() -> None:
    torch.compiler.reset()
    x, mixing = normal(6, 50, dtype=torch.float32), graph()
    compiled = torch.compile(lambda x: tk.gossip_mix(2 * x, mixing) + 1, fullgraph=True)
    assert torch.equal(compiled(x), tk.gossip_mix(2 * x, mixing) + 1)


def test_a_compiled_step_follows_schedules_without_compiling_again() -> None:
    torch.compiler.reset()
    counter, mixing = CompileCounterWithBackend("aot_eager"), graph()

    def step(x, momentum, lr, beta, weight_decay):
        numbers = {"lr": lr, "beta": beta, "weight_decay": weight_decay}
        return tk.sgd_mix(x, 2 * x, mixing, momentum=momentum, **numbers)

    compiled = torch.compile(step, backend=counter, fullgraph=True)
    x = normal(6, 5, dtype=torch.float32).view(6, 5, 1)
    momentum, twin = torch.zeros_like(x), torch.zeros_like(x)
    for t in range(1, 13):
        numbers = 0.1 / t, 1 - 0.3 / t, 0.01 * t
        assert torch.equal(compiled(x, momentum, *numbers), step(x, twin, *numbers))
    assert counter.frame_count <= 2


def test_plain_eager_calls_avoid_torch_s_dispatcher() -> None:
    x = normal(6, 5)
    assert not torch_ops.needed(x, None, torch.nn.Parameter(x, requires_grad=False))
    assert torch_ops.needed(None, x.clone().requires_grad_())
    with torch.no_grad():
        assert not torch_ops.needed(x.clone().requires_grad_())


def test_a_step_is_not_recorded_for_derivatives() -> None:
    x = normal(6, 5).requires_grad_()
    assert not tk.sgd_mix(x, normal(6, 5), graph(), lr=0.1).requires_grad


@pytest.fixture
def used(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Collect the backends that are used."""
    names: list[str] = []
    for name, module in (("cpu", cpu), ("reference", reference)):
        monkeypatch.setattr(module, "mix", lambda *_, name=name, **__: names.append(name))
    return names


def test_backends_are_chosen_by_argument_context_environment_and_device(
    used: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(backends.VARIABLE, raising=False)
    x = normal(6, 5)
    tk.gossip_mix(x, graph())
    monkeypatch.setenv(backends.VARIABLE, "reference")
    tk.gossip_mix(x, graph())
    with tk.backend("cpu"):
        tk.gossip_mix(x, graph())
        with tk.backend("reference"):
            tk.gossip_mix(x, graph())
            tk.sgd_mix(x, x.clone(), graph(), lr=0.1, backend="cpu")
        tk.gossip_mix(x, graph())
    tk.gossip_mix(x, graph())
    assert used == ["cpu", "reference", "cpu", "reference", "cpu", "cpu", "reference"]


def test_a_missing_backend_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match='unknown backend "gpu" in the context'), tk.backend("gpu"):
        pass
    monkeypatch.setenv(backends.VARIABLE, "numpy")
    with pytest.raises(ValueError, match=f'unknown backend "numpy" in {backends.VARIABLE}'):
        tk.gossip_mix(normal(6, 5), graph())
    with pytest.raises(ValueError, match='backend "cpu" is for CPU tensors, got tensors on meta'):
        backends.choose(torch.device("meta"), "cpu")
    monkeypatch.setattr(backends, "_has_triton", lambda: False)
    with pytest.raises(ValueError, match="pip install triton"):
        backends.choose(torch.device("cuda"), "triton")


def test_cuda_without_triton_causes_one_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(backends.VARIABLE, raising=False)
    monkeypatch.setattr(backends, "_has_triton", lambda: False)
    monkeypatch.setattr(backends, "_defaults", {})
    with pytest.warns(RuntimeWarning, match="the package triton is missing"):
        assert backends.choose(torch.device("cuda")) == "reference"
    assert backends.choose(torch.device("cuda")) == "reference"


def test_a_compiled_step_takes_a_beta_for_each_row_and_finds_the_matrix(monkeypatch):
    W, x = tk.Mixing.from_dense(torch.rand(3, 3)), torch.rand(3, 5)

    def step(x, beta):
        return tk.sgd_mix(x, x * 2, W, lr=0.1, momentum=torch.ones_like(x), beta=beta)

    expected = step(x, x[:, 0])
    mix, matrices = tk.backends.mix, []
    monkeypatch.setattr(tk.backends, "mix", lambda *a, **k: matrices.append(a[1]) or mix(*a, **k))
    how = {"backend": "aot_eager", "fullgraph": True}
    assert torch.equal(torch.compile(step, **how)(x, x[:, 0].clone()), expected)
    torch.compile(lambda x: tk.gossip_mix(x, W), **how)(x.requires_grad_()).sum().backward()
    assert matrices == [W, W, tk.torch_ops._transposes[W]]
