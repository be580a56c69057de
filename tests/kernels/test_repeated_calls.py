"""A call that repeats the plan of an earlier one gives and refuses what a checked call does."""

import runpy

import numpy as np
import pytest
import torch
from test_gate import ROWS, VECTORS

import teleport_kernels as tk
from teleport_kernels import backends, plans
from teleport_kernels.backends import cpu
from teleport_kernels.mixing import MOST_FORMS

pytestmark = pytest.mark.skipif(not cpu.available(), reason="the C++ was not compiled")

W = torch.tensor([[0.5, 0.5, 0.0], [0.0, 0.25, 0.75], [0.5, 0.0, 0.5]])


def arguments(seed, dtype=torch.float32):
    generator = torch.Generator().manual_seed(seed)
    rows = (torch.randn(n, 70, generator=generator).to(dtype) for n in (5, 3, 3, 5))
    source, target = (torch.randperm(5, generator=generator)[:3] for _ in range(2))
    lr, beta, weight_decay = torch.rand(3, generator=generator).tolist()
    return dict(zip(("x", "grad", "momentum", "out"), rows, strict=True)) | {
        **{"source": source, "target": target},
        **{"lr": lr, "beta": beta, "weight_decay": weight_decay},
    }


def outcome(given, mixing, **how):
    """Return the values that a step leaves in its tensors, or the message that refuses it."""
    try:
        result = tk.sgd_mix(mixing=mixing, **given, **how)
    except ValueError as error:
        return str(error)
    return [t.tolist() for t in (result, given["momentum"]) if t is not None]


def stacked(given, *names):
    return {name: given[name].view(-1, 7, 10) for name in names}


FORMS = {
    "a teleport": lambda _: {},
    "in place": lambda given: {"out": given["x"]},
    "the same rows": lambda given: {"out": given["x"], "target": given["source"]},
    "a new result": lambda _: {"out": None, "target": None},
    "no teleport": lambda given: {"x": given["x"][:3], "out": None, "source": None, "target": None},
    "Nesterov": lambda _: {"nesterov": True},
    "no momentum": lambda _: {"momentum": None, "beta": 0},
    "a step size for each row": lambda given: {"lr": torch.linspace(0, given["lr"], 3).float()},
    "numbers of NumPy": lambda given: {
        "lr": np.cos(given["lr"]),
        "beta": np.float32(given["beta"]),
    },
    "a scalar tensor": lambda given: {"lr": torch.tensor(given["lr"], dtype=torch.float64)},
    "in place through a view": lambda given: {"out": given["x"].data},
    "stacked": lambda given: stacked(given, "x", "grad", "momentum", "out"),
    "stacked, a new result": lambda given: (
        stacked(given, "x", "grad", "momentum") | {"out": None, "target": None}
    ),
    "parameters": lambda given: {"x": torch.nn.Parameter(given["x"])},
    "rows apart": lambda given: {"x": ROWS["rows apart"](given["x"])},
}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("form", FORMS)
def test_a_repeated_call_has_the_bits_of_the_reference(form, dtype, monkeypatch):
    mixing = tk.Mixing.from_dense(W)
    first, second, twin = (arguments(seed, dtype) for seed in (0, 1, 1))
    expected = outcome(twin | FORMS[form](twin), mixing, backend="reference")
    outcome(first | FORMS[form](first), mixing)
    monkeypatch.delattr(backends, "mix")  # the checked call would fail
    second |= FORMS[form](second)
    assert outcome(second, mixing) == expected
    for written in (second["out"], second["momentum"]):
        assert written is None or written._version


@pytest.mark.parametrize("into", ["x", "out", None])
def test_differences_and_sums_each_repeat_their_own_plan(into, monkeypatch):
    mixing = tk.Mixing.from_dense(W)

    def mixed(seed, **how):
        rows = {
            name: tensor[:3] for name, tensor in arguments(seed).items() if name in ("x", "out")
        }
        return tk.gossip_mix(rows["x"], mixing, rows.get(into), **how).tolist()

    expected = [mixed(1, differences=each, backend="reference") for each in (False, True)]
    mixed(0), mixed(0, differences=True)
    monkeypatch.delattr(backends, "mix")  # the checked calls would fail
    monkeypatch.delattr(backends, "differences")
    assert [mixed(1), mixed(1, differences=True)] == expected


def inference(tensor):
    with torch.inference_mode():
        return tensor.clone()


def changes():
    """Yield functions that return other arguments, most of which are invalid."""
    unusual = {"nested": lambda t: torch.nested.nested_tensor(list(t)), "inference": inference}
    unusual["mkldnn"] = lambda t: t.to_mkldnn() if torch.backends.mkldnn.is_available() else t
    for names, forms in (("x grad momentum out", ROWS | unusual), ("source target", VECTORS)):
        for name in names.split():
            for form in forms.values():
                yield lambda given, name=name, form=form: {name: form(given[name])}
    yield lambda given: {"momentum": given["x"][2:]}
    yield lambda given: {"momentum": given["grad"]}
    yield lambda given: {"grad": given["out"][:3]}
    yield lambda given: {"out": given["x"].view(5, 70)}
    yield lambda given: {"source": given["out"].zero_().view(torch.int64)[4, -3:]}
    yield lambda _: dict(zip(("x", "out"), torch.ones(6, 70).unfold(0, 5, 1).mT, strict=True))
    yield lambda _: {"target": torch.tensor([1, 4, 1])}
    yield lambda _: {"target": torch.tensor([1, 5, 2])}
    yield lambda _: {"source": torch.tensor([1, 5, 2])}
    for name in ("lr", "beta", "weight_decay", "nesterov", "momentum", "grad"):
        for value in (1e40, "no", None, 0):
            yield lambda _, name=name, value=value: {name: value}


@pytest.mark.filterwarnings("ignore:.*nested tensors")
@pytest.mark.parametrize("form", ["a teleport", "in place through a view", "the same rows"])
def test_a_plan_changes_nothing_about_any_other_call(form):
    for change in changes():
        planned, first = tk.Mixing.from_dense(W), arguments(0)
        outcome(first | FORMS[form](first), planned)
        assert planned.plans
        given, twin = arguments(1), arguments(1)
        expected = outcome(twin | change(twin), tk.Mixing.from_dense(W))
        assert outcome(given | change(given), planned) == expected


def test_layers_of_one_size_keep_their_plans(monkeypatch):
    mixing, x = tk.Mixing.from_dense(W), torch.arange(36.0).view(3, 12)
    layers = [x, x.view(3, 3, 4), x.view(3, 4, 3), x.double(), x[:, 0]]
    expected = [tk.gossip_mix(layer, mixing) for layer in layers]
    monkeypatch.delattr(backends, "mix")
    assert all(
        map(torch.equal, (tk.gossip_mix(layer, mixing) for layer in layers), expected, strict=True)
    )


@pytest.mark.parametrize("k", [2, 64, 2500])
def test_a_repeated_teleport_refuses_any_target_that_occurs_twice(k):
    generator = torch.Generator().manual_seed(k)
    mixing, x, out = tk.Mixing.identity(k), torch.ones(k, 1), torch.zeros(8 * k, 1)
    for _ in range(20):
        target = torch.randperm(len(out), generator=generator)[:k]
        tk.teleport_mix(x, mixing, target=target, out=out)
        assert plans.repeat(mixing, (x, out, *[None] * 4, target), validate=True) is out
        a, b = torch.randperm(k, generator=generator)[:2]
        target[a] = target[b]
        with pytest.raises(ValueError, match="twice"):
            tk.teleport_mix(x, mixing, target=target, out=out)


def test_a_plan_does_not_hide_a_changed_matrix_or_a_derivative():
    mixing, x = tk.Mixing.from_dense(W), torch.ones(3, 4, requires_grad=True)
    with torch.no_grad():
        tk.gossip_mix(x, mixing)
    tk.gossip_mix(x.detach(), mixing)
    assert tk.gossip_mix(x, mixing).requires_grad
    mixing.weights[0] = 1
    with pytest.raises(ValueError, match="changed in place"):
        tk.gossip_mix(x.detach(), mixing)


def test_a_matrix_that_is_sent_to_another_process_stays_where_it_is():
    mixing = tk.Mixing.from_dense(W)
    places = [part.data_ptr() for part in mixing.tensors()]
    _, parts = mixing.__reduce__()
    received = tk.Mixing(*(part.share_memory_() for part in parts))  # as multiprocessing does
    assert [part.data_ptr() for part in mixing.tensors()] == places
    assert torch.equal(received.dense(), mixing.dense())


@pytest.mark.parametrize("part", range(6))
def test_no_plan_is_used_after_a_part_of_its_matrix_has_moved(part):
    mixing, x = tk.Mixing.from_dense(W), arguments(0)["grad"]
    x = x.double() if mixing.tensors()[part] is mixing.weights else x  # which then reads that part
    call = x, *[None] * 6
    expected = tk.gossip_mix(x, mixing)
    mixing.tensors()[part].share_memory_()
    assert plans.repeat(mixing, call, validate=True) is None
    assert torch.equal(tk.gossip_mix(x, mixing), expected)
    assert torch.equal(plans.repeat(mixing, call, validate=True), expected)


@pytest.mark.parametrize("change", ["TensorGuards", "_increment_version", "other arguments"])
def test_mixing_needs_none_of_the_private_names_that_plans_use(change, monkeypatch):
    guards = torch._C._dynamo.guards
    with monkeypatch.context() as patch:
        if change == "other arguments":
            patch.setattr(guards, "TensorGuards", lambda: None)
        else:
            patch.delattr(guards if change == "TensorGuards" else torch._C, change)
        monkeypatch.setattr(plans, "remember", runpy.run_path(plans.__file__)["remember"])
    mixing = tk.Mixing.from_dense(W)
    for _ in range(2):
        assert torch.equal(tk.gossip_mix(torch.eye(3), mixing), W)
    assert not mixing.plans


def test_a_matrix_keeps_the_plans_of_its_latest_shapes_only():
    mixing, x = tk.Mixing.from_dense(W), torch.ones(3, 2 * MOST_FORMS)
    for width in range(1, x.shape[1] + 1):
        tk.gossip_mix(x[:, :width], mixing)
    assert len(mixing.plans) <= MOST_FORMS
    assert not cpu.available() or plans.repeat(mixing, (x, *[None] * 6), validate=True) is not None


def test_a_plan_from_inference_mode_is_not_used_outside_of_it():
    mixing, x = tk.Mixing.from_dense(W), torch.eye(3)
    with torch.inference_mode():
        frozen = tk.gossip_mix(x, mixing, out=x).clone()
    with torch.no_grad(), pytest.raises(ValueError, match="inference_mode"):
        tk.gossip_mix(frozen, mixing, out=frozen)


@pytest.mark.parametrize("shape", [(3, 4), (3, 2, 2)])
@pytest.mark.parametrize(
    "op",
    [
        tk.gossip_mix,
        lambda x, m: tk.gossip_mix(x, m, differences=True),
        lambda x, m: tk.sgd_mix(x, x, m, lr=0.5),
        lambda x, _: tk.consensus(x)[0].expand_as(x),
    ],
)
def test_a_constant_is_mixed_inside_func_grad_with_and_without_a_plan(op, shape):
    mixing, constant = tk.Mixing.from_dense(W), torch.arange(12.0).view(shape)
    gradient = torch.func.grad(lambda x: (x * op(constant, mixing)).sum())
    first = gradient(torch.ones(shape))
    assert torch.equal(first, op(constant, mixing))
    assert torch.equal(torch.func.vmap(gradient)(torch.ones(2, *shape))[1], first)
