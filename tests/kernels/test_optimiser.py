"""`GossipSGD` and `as_rows` do what plain torch does, whatever a training loop does to them."""

import copy
import io
import pickle
import random
from collections import Counter, defaultdict

import pytest
import torch
from plain_gossip import OPTIONS, Pair, directed, loss_of, mlp
from torch import nn
from torch.distributed.checkpoint import state_dict as checkpoints

import teleport_kernels as tk

both_methods = pytest.mark.parametrize("k", [5, 3], ids=["dsgd", "teleportation"])


def parameters(models):
    return list(nn.ModuleList(models).parameters())


def copies(model, n):
    return [copy.deepcopy(model) for _ in range(n)]


@both_methods
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"nesterov": True},
        {"momentum": 0, "weight_decay": 0},
        {"period": 3},
        {"lr": torch.tensor(0.125)},
    ],
    ids=str,
)
def test_it_equals_plain_torch(k, options):
    Pair(k=k, **options).train(7).assert_equal()


def assign_data(models, _):
    for p in parameters(models):
        p.data = 0.9 * p.data


def swap_data(models, _):
    a, b = models[0][0].weight, models[1][0].weight
    a.data, b.data = b.data, a.data


def transpose_data(models, _):
    models[2][0].weight.data = models[2][0].weight.data.t()


def load_another(models, _):
    models[1].load_state_dict(models[0].state_dict())


def from_vector(models, _):
    vector = nn.utils.parameters_to_vector(models[3].parameters())
    nn.utils.vector_to_parameters(vector.detach().flip(0), models[3].parameters())


def there_and_back(models, _):
    for model in models:
        model.float().double()


def zero_each(models, _):
    for model in models:
        model.zero_grad()


def forget_momenta(_, optimizer):
    optimizer.state = defaultdict(dict)


def halve_momenta(_, optimizer):
    for entry in filter(None, optimizer.state.values()):
        entry["momentum_buffer"] = entry["momentum_buffer"] / 2


def clip(models, _):
    nn.utils.clip_grad_norm_(parameters(models), 0.1)


def assign_gradients(models, _):
    for i, p in enumerate(p for p in parameters(models) if p.grad is not None):
        if i % 2:
            p.grad = p.grad.sign()
        else:
            p.grad.data = p.grad.data.sign()


def drop_gradients(models, _):
    models[1].zero_grad()
    models[2][0].weight.grad = None


def share_memory(models, _):
    models[0].share_memory()


BEFORE = assign_data, swap_data, load_another, from_vector, there_and_back
BEFORE += zero_each, forget_momenta, halve_momenta
AFTER = assign_data, swap_data, transpose_data, there_and_back, share_memory
AFTER += clip, assign_gradients, drop_gradients


@both_methods
@pytest.mark.parametrize(
    ("when", "change"), [*(("before", f) for f in BEFORE), *(("after", f) for f in AFTER)]
)
def test_a_loop_may_change_the_modules(k, when, change):
    Pair(k=k).train(2).train(3, **{when: change}).train(2).assert_equal()


@both_methods
def test_the_modules_may_zero_their_own_gradients(k):
    Pair(k=k).train(zero=zero_each).assert_equal()


def test_gradients_add_up_until_they_are_zeroed():
    Pair().train(zero=lambda *_: None).assert_equal()


def test_inactive_modules_lose_their_gradients():
    pair = Pair(k=2).train(1)
    for node, model in enumerate(pair.ours):
        loss_of(model, node, 0).backward()
    pair.train(after=clip).assert_equal()


class Branching(nn.Module):
    def __init__(self):
        super().__init__()
        self.trunk, self.heads = nn.Linear(4, 4), nn.ModuleList(nn.Linear(4, 2) for _ in range(3))

    def forward(self, x):
        return self.heads[int(x[0, 0] > 0)](self.trunk(x))  # never the last


@both_methods
@pytest.mark.parametrize("after", [None, clip])
def test_a_parameter_without_a_gradient_takes_no_step(k, after):
    Pair(k=k, make=Branching, nesterov=True).train(8, after=after).assert_equal()


def test_a_gradient_of_zero_takes_a_step_if_it_is_not_set_to_none():
    pair = Pair(make=Branching)
    pair.train(8, zero=lambda _, optimizer: optimizer.zero_grad(set_to_none=False)).assert_equal()


def test_a_kept_gradient_is_not_overwritten():
    kept = []
    pair = Pair().train(3, after=lambda models, _: kept.append(models[0][0].weight.grad))
    torch.testing.assert_close(kept[::2], kept[1::2])
    pair.optimizer.zero_grad()
    assert all(p.grad is None for p in parameters(pair.ours))


def test_gradients_may_be_written_by_hand():
    def add_to_last_head(models, _):
        for p in parameters([model.heads[2] for model in models]):
            p.grad = torch.ones_like(p)

    Pair(make=Branching).train(after=add_to_last_head).assert_equal()


def by_kind(models):
    weights, biases = ([p for p in parameters(models) if p.ndim == ndim] for ndim in (2, 1))
    return [{"params": weights}, {"params": biases, "lr": 0.2, "weight_decay": 0, "momentum": 0}]


def by_node(models):
    return [
        {"params": model.parameters(), "lr": 0.02 * (node + 1), "momentum": 0.9 - node / 10}
        for node, model in enumerate(models)
    ]


def without_head(models):
    return parameters([model[:-1] for model in models])


@both_methods
@pytest.mark.parametrize("params", [by_kind, by_node, without_head])
def test_parameter_groups(k, params):
    Pair(k=k, params=params).train().assert_equal()


@both_methods
def test_a_group_may_be_added_later(k):
    pair = Pair(k=k, params=without_head).train()
    for models, optimizer in pair.both():
        optimizer.add_param_group({"params": parameters([m[-1] for m in models]), "lr": 0.01})
    pair.train().assert_equal()


@both_methods
def test_a_scheduler_changes_the_learning_rate_and_the_momentum(k):
    pair = Pair(k=k, params=by_kind)
    schedulers = [torch.optim.lr_scheduler.OneCycleLR(o, [0.1, 0.3], 8) for _, o in pair.both()]
    for _ in range(7):
        pair.train(1)
        for scheduler in schedulers:
            scheduler.step()
    pair.assert_equal()


def tied_and_frozen():
    model = mlp()
    model[2].weight = model[0].weight
    model[0].bias.requires_grad_(False)
    return model.append(nn.BatchNorm1d(2))


@both_methods
def test_a_model_moves_with_its_tied_and_frozen_parameters_and_its_buffers(k):
    pair = Pair(k=k, make=tied_and_frozen).train(6)
    pair.assert_equal()
    for node in pair.optimizer.active:
        assert pair.ours[node][2].weight is pair.ours[node][0].weight
        assert pair.ours[node][-1].num_batches_tracked == 6


class Counting(nn.Linear):
    """Assigns its buffers, of which one grows and begins as None, and has extra state."""

    def __init__(self):
        super().__init__(4, 2)
        self.register_buffer("calls", torch.zeros(()), persistent=False)
        self.register_buffer("seen", None)
        self.log = []

    def forward(self, x):
        self.calls = self.calls + 1
        self.seen = x[:1] if self.seen is None else torch.cat([self.seen, x[:1]])
        self.log.append(float(x[0, 0]))
        return super().forward(x)

    def get_extra_state(self):
        return self.log

    def set_extra_state(self, state):
        self.log = state


def test_assigned_buffers_and_extra_state_move_too():
    models = copies(Counting(), 4)
    optimizer = tk.GossipSGD(models, "ring", lr=0.1, active=[0, 1])
    for successors in ([1, 2], [2, 1], [3, 0]):
        for node in optimizer.active:
            models[node](torch.full((1, 4), float(node)))
        optimizer.step(active=successors)
    for model, path in ((models[3], [0, 1, 2]), (models[0], [1, 2, 1])):
        assert (model.calls, model.seen[:, 0].tolist(), model.log) == (3, path, path)


@both_methods
@pytest.mark.parametrize("params", [None, by_node, without_head])
def test_personal_parts_stay_at_their_node(k, params):
    pair = Pair(k=k, make=tied_and_frozen, params=params, personal=["4", "5"])
    pair.train(8).assert_equal()


def test_rows_do_not_mix_personal_parts():
    models = [mlp(), mlp()]
    head = models[0][4].weight.clone()
    tk.as_rows(models, personal=["4"]).gossip(torch.full((2, 2), 0.5))
    assert torch.equal(models[0][4].weight, head)
    assert torch.equal(models[0][0].weight, models[1][0].weight)


@both_methods
def test_a_layer_may_be_frozen_for_a_while(k):
    pair = Pair(k=k)
    for is_trained in (True, False, True):
        for model in pair.ours + pair.theirs:
            model[0].requires_grad_(is_trained)
        pair.train(after=clip).assert_equal()


def test_what_all_modules_share_is_never_written():
    shared = nn.BatchNorm1d(4).requires_grad_(False)
    models = [nn.Sequential(shared, head) for head in copies(nn.Linear(4, 2), 3)]
    versions = [tensor._version for tensor in shared.state_dict().values()]
    tk.GossipSGD(models, "ring", lr=0.1, active=[0, 1]).step(active=[1, 2])
    assert [tensor._version for tensor in shared.state_dict().values()] == versions


@both_methods
def test_it_follows_the_modules_to_another_dtype(k):
    pair = Pair(k=k).train()
    for model in pair.ours + pair.theirs:
        model.float()
    for entry in pair.plain.state.values():  # torch does not convert its momenta
        entry["momentum_buffer"] = entry["momentum_buffer"].float()
    pair.train().assert_equal(1e-6)


@both_methods
def test_parameters_that_are_loaded_by_assignment_keep_their_momenta(k):
    pair = Pair(k=k).train()
    for model in pair.ours:
        model.load_state_dict(copy.deepcopy(model.state_dict()), assign=True)
    pair.train().assert_equal()


@both_methods
@pytest.mark.parametrize("width", [2, 7])
def test_a_replaced_layer_has_no_momentum(k, width):
    pair, head = Pair(k=k).train(), nn.Linear(4, width).double()
    for model in pair.ours + pair.theirs:
        model[4] = copy.deepcopy(head)
    pair.plain.param_groups[0]["params"] = parameters(pair.theirs)
    pair.train().assert_equal()


@pytest.mark.parametrize("gossip", ["rows", "dsgd", "teleportation"])
def test_an_added_layer_is_mixed(gossip):
    models, W = copies(mlp(), 4 if gossip == "teleportation" else 2), torch.full((2, 2), 0.5)
    rows = tk.as_rows(models) if gossip == "rows" else tk.GossipSGD(models, W, 0.1, active=[0, 1])
    for model in models:
        model[0].adapter = nn.Linear(4, 4)
    mean = (models[0][0].adapter.weight + models[1][0].adapter.weight) / 2
    rows.gossip(W) if gossip == "rows" else rows.step(active=[len(models) - 2, len(models) - 1])
    assert torch.equal(models[-1][0].adapter.weight, mean)


class Mixed(nn.Module):
    """Has two dtypes, a scalar, an empty parameter, a sparse gradient and a convolution."""

    def __init__(self):
        super().__init__()
        self.conv, self.table = nn.Conv2d(2, 3, (2, 1)), nn.Embedding(5, 3, sparse=True)
        self.scale, self.empty = nn.Parameter(torch.rand(())), nn.Parameter(torch.empty(0, 2))

    def forward(self, x):
        words = self.table(torch.tensor(1, device=x.device))
        return self.conv(x.view(-1, 2, 2, 1)).flatten(1) * self.scale + words


@both_methods
def test_unusual_parameters(k):
    pair = Pair(k=k, make=Mixed, momentum=0, weight_decay=0).train(2)
    for model in pair.ours + pair.theirs:
        model.to(memory_format=torch.channels_last).table.float()
    pair.train(2).train(2, zero=zero_each).assert_equal(1e-6)
    assert pair.ours[0].conv.weight.is_contiguous(memory_format=torch.channels_last)


@both_methods
def test_autocast_and_a_gradient_scaler(k):
    pair = Pair(k=k)
    for model in pair.ours + pair.theirs:
        model.float()
    scalers = [torch.amp.GradScaler("cpu") for _ in range(2)]
    holders = pair.optimizer.active
    for (models, optimizer), scaler in zip(pair.both(), scalers, strict=True):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            for node in holders:
                scaler.scale(loss_of(models[node], node, 0)).backward()
            scaler.step(optimizer)
    pair.average(holders, pair.optimizer.active)
    pair.assert_equal(1e-6, pair.optimizer.active)


def saved_and_loaded(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@both_methods
@pytest.mark.parametrize("store", [saved_and_loaded, lambda state: state], ids=["file", "direct"])
def test_training_goes_on_from_a_state_dict(k, store):
    pair = Pair(k=k, period=3).train(4)
    old_models, old = pair.ours, pair.optimizer
    pair.ours = [mlp().double() for _ in range(5)]
    pair.optimizer = tk.GossipSGD(pair.ours, pair.matrices, lr=1.0, seed=7)
    pair.optimizer.load_state_dict(store(old.state_dict()))
    for model, source in zip(pair.ours, old_models, strict=True):
        model.load_state_dict(store(source.state_dict()))
    for _ in range(4):
        assert (pair.optimizer.round, pair.optimizer.active) == (old.round, old.active)
        loss_of(old_models[old.active[0]], 0, 0).backward()
        old.step()  # which must not write to the momenta of the new one
        pair.train(1)
    pair.assert_equal()


@both_methods
def test_the_state_has_the_momenta_of_torch(k):
    pair = Pair(k=k).train()
    ours, theirs = (optimizer.state_dict()["state"] for _, optimizer in pair.both())
    torch.testing.assert_close({i: entry for i, entry in ours.items() if entry}, theirs)


@both_methods
@pytest.mark.parametrize("clone", [copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
def test_a_copy_trains_its_own_modules(k, clone):
    pair = Pair(k=k).train()
    pair.ours, pair.optimizer = clone((pair.ours, pair.optimizer))
    pair.train().assert_equal()


@both_methods
@pytest.mark.parametrize("seed", range(2))
def test_a_random_walk_over_what_users_do(k, seed):
    rng, pair = random.Random(seed), Pair(k=k, period=3, make=tied_and_frozen)

    def freeze_or_unfreeze():
        is_trained = rng.random() < 0.5
        for model in pair.ours + pair.theirs:
            model[0].weight.requires_grad_(is_trained)

    def replace_a_layer():
        layer = nn.Linear(4, 2).double()
        for model in pair.ours + pair.theirs:
            model[4] = copy.deepcopy(layer)
        pair.plain.param_groups[0]["params"] = parameters(pair.theirs)

    def resume():
        state = saved_and_loaded(pair.optimizer.state_dict())
        pair.ours = copy.deepcopy(pair.ours)
        pair.optimizer = tk.GossipSGD(pair.ours, pair.matrices, lr=1.0, seed=7)
        pair.optimizer.load_state_dict(state)

    def change():
        pair.train(1, after=rng.choice([there_and_back, assign_data, clip, drop_gradients]))

    pair.train(1)
    for action in rng.choices([freeze_or_unfreeze, replace_a_layer, resume, change], k=20):
        action()
        pair.train(rng.randrange(3)).assert_equal(1e-9)


def test_a_saved_module_has_only_its_own_row():
    models = [nn.Linear(100, 100) for _ in range(8)]
    tk.as_rows(models)
    weight = saved_and_loaded(models[3].state_dict())["weight"]
    assert weight.untyped_storage().nbytes() == weight.nbytes


def test_a_step_is_one_call_on_the_same_memory(monkeypatch):
    pair, calls = Pair().train(1), []
    addresses = [p.data_ptr() for p in parameters(pair.ours)]
    sgd_mix = tk.sgd_mix
    monkeypatch.setattr(tk.ops, "sgd_mix", lambda *a, **k: calls.append(sgd_mix(*a, **k)))
    pair.train(3)
    assert [tuple(rows.shape) for rows in calls] == [(5, 50)] * 3
    assert [p.data_ptr() for p in parameters(pair.ours)] == addresses


def test_holders_are_uniform_and_depend_only_on_the_seed():
    def draws(seed, rounds):
        models = copies(nn.Linear(1, 1, bias=False), 4)
        optimizer = tk.GossipSGD(models, torch.eye(2), lr=0.1, seed=seed)
        return [optimizer.step() or tuple(optimizer.active) for _ in range(rounds)]

    counts = Counter(draws(0, 1200))
    assert len(counts) == 4 * 3
    assert all(60 < count < 140 for count in counts.values())  # four standard deviations
    assert draws(1, 20) == draws(1, 20) != draws(2, 20)


def test_a_closure_computes_the_gradients():
    model = nn.Linear(1, 1, bias=False)
    nn.init.ones_(model.weight)
    optimizer = tk.GossipSGD([model], torch.eye(1), lr=0.25)
    with torch.no_grad():
        assert optimizer.step(lambda: model.weight.sum().backward() or "loss") == "loss"
    assert model.weight.item() == 0.75


def test_a_backward_pass_through_old_values_is_refused():
    pair = Pair()
    loss = loss_of(pair.ours[0], 0, 0)
    pair.optimizer.step()
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_different_weights_are_refused_until_they_are_equal_or_a_state_is_loaded():
    models = [mlp() for _ in range(3)]
    optimizer, before = make(models), copy.deepcopy(models[1].state_dict())
    optimizer.load_state_dict(optimizer.state_dict())  # as Accelerate does
    with pytest.raises(ValueError, match=r"Nodes.*deepcopy.*allow_different_weights"):
        optimizer.step()
    torch.testing.assert_close(models[1].state_dict(), before, rtol=0, atol=0)
    for model in models:
        model.load_state_dict(before)
    optimizer.step()
    resumed = make([mlp() for _ in range(3)])
    resumed.load_state_dict(optimizer.state_dict())
    resumed.step()


@pytest.mark.parametrize("momentum", [0, 0.9])
@pytest.mark.parametrize(("k", "flatten"), [(5, False), (5, True), (3, False)])
def test_torch_s_checkpoints_take_no_round_and_lose_none(k, momentum, flatten):
    options = checkpoints.StateDictOptions(flatten_optimizer_state_dict=flatten)
    pair = Pair(k=k, period=3, momentum=momentum)
    for rounds in (0, 4):
        pair.train(rounds).optimizer.zero_grad()
        models, old = nn.ModuleList(pair.ours), pair.optimizer
        state = checkpoints.get_optimizer_state_dict(models, old, options=options)
        assert old.round == rounds
        pair.assert_equal()
    pair.optimizer = tk.GossipSGD(models, pair.matrices, lr=1.0, momentum=momentum, seed=7)
    checkpoints.set_optimizer_state_dict(models, pair.optimizer, state, options=options)
    assert (pair.optimizer.round, pair.optimizer.active) == (4, old.active)
    pair.train().assert_equal()


@both_methods
def test_another_matrix_may_be_assigned(k):
    pair = Pair(k=k).train()
    pair.optimizer.mixing = pair.matrices = [directed(k, 5), directed(k, 6)]
    pair.train().assert_equal()


def test_groups_are_set_up_in_linear_time(monkeypatch):
    def hashes(n):
        calls.clear()
        models = copies(mlp(), n)
        make(models, params=[{"params": model.parameters()} for model in models])
        return len(calls)

    calls = []
    monkeypatch.setattr(torch.Tensor, "__hash__", lambda p: calls.append(1) or id(p))
    assert hashes(80) < 2.2 * hashes(40)


@both_methods
def test_consensus_is_that_of_the_active_modules(k):
    pair = Pair(k=k, params=by_kind).train()
    assign_data(pair.ours, None)
    mean, distance = pair.optimizer.consensus()
    stacked, _ = torch.func.stack_module_state([pair.ours[node] for node in pair.optimizer.active])
    torch.testing.assert_close(mean, {name: value.mean(0) for name, value in stacked.items()})
    torch.testing.assert_close(distance, sum(k * v.var(0, False).sum() for v in stacked.values()))


@pytest.mark.parametrize("change", [None, assign_data, swap_data, there_and_back])
def test_adam_gossips_through_the_rows(change):
    pair = Pair()
    pair.ours = copy.deepcopy(pair.theirs)
    pair.ours, rows = copy.deepcopy((pair.ours, tk.as_rows(pair.ours)))
    adams = [(models, torch.optim.Adam(parameters(models))) for models in (pair.ours, pair.theirs)]
    for t in range(4):
        for models, adam in adams:
            adam.zero_grad()
            sum(loss_of(model, node, t) for node, model in enumerate(models)).backward()
            adam.step()
            if change:
                change(models, adam)
        rows.gossip(tk.Mixing.from_dense(pair.matrices[0]))
        pair.average(range(5), range(5))
    pair.assert_equal()
    assign_data(pair.ours, None)
    flat = torch.stack([nn.utils.parameters_to_vector(m.parameters()) for m in pair.ours]).detach()
    assert rows.consensus()[1] == tk.consensus(flat)[1]
    assert torch.equal(*rows.tensors(), flat)


def make(models=None, mixing=None, **options):
    models = copies(mlp(), 3) if models is None else models
    return tk.GossipSGD(models, directed(2) if mixing is None else mixing, **OPTIONS | options)


def tied_by_data():
    model = mlp()
    model[2].weight.data = model[0].weight.data
    return model


def with_groups(groups):
    models = copies(mlp(), 2)
    return make(models, params=groups(*(list(model.parameters()) for model in models)))


def after_change(change):
    models = copies(mlp(), 2)
    optimizer = make(models)
    change(models)
    optimizer.step()


BAD = {
    "a module for each node, got Sequential": lambda: make(mlp()),
    "a module for each node, got Parameter": lambda: make(mlp().parameters()),
    "a module for each node, got none": lambda: make([]),
    "also belongs to module 0": lambda: make([mlp()] * 2),
    'trains a parameter "0.bias"': lambda: make([mlp(), mlp().requires_grad_(False)]),
    "is (3, 1) torch.float32 on cpu": lambda: make([nn.Linear(1, 2), nn.Linear(1, 3)]),
    'shares its memory with "0.weight"': lambda: make([tied_by_data(), tied_by_data()]),
    "has no values yet": lambda: make([nn.LazyLinear(1), nn.LazyLinear(1)]),
    "real numbers": lambda: make([nn.Linear(1, 1, dtype=torch.complex64) for _ in range(2)]),
    "has 4 rows, expected one for each of at most 3 nodes": lambda: make(mixing=directed(4)),
    "got [2, 3]": lambda: make(mixing=[directed(2), directed(3)]),
    "use Mixing.from_dense(W)": lambda: make(mixing=[[1.0]]),
    'did you mean "ring"?': lambda: make(mixing="rnig"),
    "row 0 of W sums to 0.99": lambda: make(mixing=0.33 * torch.ones(3, 3, dtype=torch.float64)),
    "row 1 of W sums to 2": lambda: setattr(make(), "mixing", torch.tensor([[1, 0], [1, 1]])),
    "divide each row by its sum": lambda: tk.as_rows([mlp()]).gossip(torch.ones(1, 1) / 2),
    "each of the 2 active nodes": lambda: setattr(make(), "mixing", torch.eye(3)),
    "each of the 3 active nodes": lambda: make(active=3),
    "personal must name layers": lambda: make(personal=["head"]),
    "more than one parameter group": lambda: with_groups(
        lambda a, b: [{"params": a}, {"params": b}, {"params": a}]
    ),
    "lr must be 0 or more": lambda: make(lr=-1),
    "lr must be a number": lambda: make(lr="0.1"),
    "nesterov needs a momentum": lambda: make(nesterov=True, momentum=0),
    "seed must be an integer": lambda: make(seed=0.5),
    "2 distinct nodes in 0..2": lambda: make().step(active=[1, 1]),
    "got [0, 3]": lambda: make(active=[0, 3]),
    "a list of integers": lambda: make(active=2.0),
    "use a matrix with fewer rows": lambda: make(mixing=directed(3), active=[2, 1, 0]),
    "belongs to none of the modules": lambda: make(params=mlp().parameters()),
    "of module 1 is in no group": lambda: with_groups(lambda a, _: a),
    "no dampening": lambda: with_groups(lambda a, b: [{"params": a + b, "dampening": 0.1}]),
    "not in weight_decay": lambda: with_groups(
        lambda a, b: [{"params": a}, {"params": b, "weight_decay": 0}]
    ).step(),
    "call `.to()` on all of them": lambda: after_change(lambda models: models[1].double()),
    "make a new optimiser": lambda: after_change(lambda models: [m.pop(-1) for m in models]),
    'the state has no "gossip"': lambda: make().load_state_dict({"state": {}, "param_groups": []}),
    "nodes of the state must be 2": lambda: make().load_state_dict(
        make(mixing=directed(3)).state_dict()
    ),
    "use x.gossip(mixing)": lambda: tk.gossip_mix(tk.as_rows([mlp()]), tk.Mixing.identity(1)),
}


@pytest.mark.parametrize("message", BAD)
def test_what_cannot_work_is_refused(message):
    with pytest.raises(ValueError) as error:  # noqa: PT011 - the message is compared below
        BAD[message]()
    assert message in str(error.value)
