"""`Nodes` does what k modules with an optimiser each do in plain torch."""

import copy
import io
import pickle
import random
from collections import Counter

import pytest
import torch
import torch.nn.functional as F
from plain_gossip import Twins, directed, mlp
from torch import nn
from torch.distributed.checkpoint import state_dict as checkpoints
from torch.optim import SGD, AdamW

import teleport_bench as tb
import teleport_kernels as tk
from teleport_kernels.graphs.named import GRAPHS

both_forms = pytest.mark.parametrize("batched", [False, True], ids=["loop", "batched"])
both_optimisers = pytest.mark.parametrize("cls", [SGD, AdamW])


def by_kind(module):
    weights, others = ([p for p in module.parameters() if (p.ndim > 1) == w] for w in (True, False))
    return [{"params": weights}, {"params": others, "lr": 0.02, "weight_decay": 0}]


class Nested(torch.optim.Adam):
    """Calls the step of its base, for which torch runs hooks twice, and assigns `p.data`."""

    def step(self, closure=None):
        super().step(closure)
        for p in self.param_groups[0]["params"]:
            p.data = p.data * 0.99


OPTIMISERS = {
    "sgd": (SGD, {}),
    "plain sgd": (SGD, {"momentum": 0, "weight_decay": 0}),
    "nesterov, groups": (SGD, {"nesterov": True, "params": by_kind}),
    "dampening": (SGD, {"dampening": 0.5}),
    "only the head": (SGD, {"params": lambda module: module[4].named_parameters()}),
    "gossiped momentum": (SGD, {"gossip_state": ["momentum_buffer"], "local_steps": 2}),
    "local steps": (SGD, {"local_steps": 3}),
    "adamw, groups": (AdamW, {"params": by_kind, "local_steps": 2}),
    "fused adamw": (AdamW, {"fused": True, "gossip_state": ["exp_avg", "exp_avg_sq"]}),
    "adafactor": (torch.optim.Adafactor, {}),
    "adagrad": (torch.optim.Adagrad, {"gossip_state": ["sum"]}),
    "subclass": (Nested, {}),
}


@both_forms
@pytest.mark.parametrize("name", OPTIMISERS)
def test_it_equals_plain_torch(name, batched):
    cls, options = OPTIMISERS[name]
    twins = Twins(cls, **options).train(7, batched)
    twins.assert_equal()
    assert isinstance(twins.optimizer, cls)
    assert twins.nodes.round == 7 // options.get("local_steps", 1)


class Real(nn.Module):
    """Has a frozen base, tied and unused layers, a wide one, channels_last, and three buffers."""

    def __init__(self):
        super().__init__()
        self.base, self.unused = nn.Linear(4, 4).requires_grad_(False), nn.Linear(2, 2)
        self.first, self.second = nn.Linear(4, 4), nn.Linear(4, 4)
        self.second.weight = self.first.weight
        self.conv = nn.Conv2d(2, 32, (2, 1)).to(memory_format=torch.channels_last)
        self.norm, self.wide = nn.BatchNorm2d(32), nn.Linear(32, 128)
        self.scale = nn.Parameter(torch.ones(()))
        self.register_buffer("calls", torch.zeros((), dtype=torch.int64), persistent=False)

    def forward(self, x):
        self.calls = self.calls + 1
        x = self.second(self.first(self.base(x)).tanh())
        x = self.norm(self.conv(x.view(-1, 2, 2, 1)))
        return self.wide(x.view(2, 3, 32)).view(6, -1) * self.scale


@both_forms
def test_a_model_with_all_kinds_of_parts(batched):
    twins = Twins(make=Real).train(5, batched)
    twins.assert_equal()
    module = twins.nodes.models[1]
    assert module.second.weight is module.first.weight
    assert module.unused.weight.grad is None
    assert module.conv.weight.grad.stride() == module.conv.weight.stride()


def test_there_are_k_copies_and_one_of_what_is_frozen():
    model = Real()
    before = copy.deepcopy(model.state_dict())
    nodes = tk.Nodes(model, 10**15, "ring", active=3)
    optimizer = nodes.optimizer(AdamW)
    nodes.backward(lambda output, _: output.square().mean(), torch.randn(3, 6, 4))
    optimizer.step()
    nodes.mean_model().base.weight.zero_()
    assert len(nodes.active) == 3
    assert len({module.base.weight.data_ptr() for module in nodes.models}) == 1
    assert torch.equal(nodes.double().models[0].base.weight, model.base.weight.double())
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert all(p.grad is None for p in model.parameters())


def saved_and_loaded(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def resume(twins, _=None):
    states = saved_and_loaded([twins.nodes.state_dict(), twins.optimizer.state_dict()])
    old = twins.nodes
    twins.nodes = tk.Nodes(old.mean_model().requires_grad_(), twins.n, twins.matrices, seed=5)
    twins.optimizer = twins.nodes.optimizer(twins.cls, **twins.options)
    for p, source in zip(twins.nodes.parameters(), old.parameters(), strict=True):
        p.requires_grad_(source.requires_grad)
    twins.nodes.load_state_dict(states[0])
    twins.optimizer.load_state_dict(states[1])


def freeze_or_unfreeze(twins, rng):
    layer, is_trained = rng.choice([0, 2]), rng.random() < 0.5
    for module in twins.modules():
        module[layer].requires_grad_(is_trained)


def replace_the_head(twins, rng):
    head = nn.Linear(4, rng.choice([2, 3])).double()
    for module in twins.modules():
        module[4] = copy.deepcopy(head)
    for module, optimizer in zip(twins.theirs, twins.plain, strict=True):
        optimizer.param_groups[0]["params"] = list(module.parameters())


def move(twins, _):
    for module in (twins.nodes, *twins.theirs):
        module.float().double()


def assign_data(twins, _):
    for module in twins.modules():
        module[0].weight.data = module[0].weight.data.t() * 0.9


def load_by_assignment(twins, _):
    twins.nodes.load_state_dict(copy.deepcopy(twins.nodes.state_dict()), assign=True)


def clone(twins, rng):
    function = rng.choice([copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
    twins.nodes, twins.optimizer = function((twins.nodes, twins.optimizer))


def accumulate(twins, rng):
    for optimizer in (twins.optimizer, *twins.plain):
        optimizer.zero_grad(set_to_none=True)
    for _ in range(3):
        twins.backward(batched=rng.random() < 0.5)
    twins.step()


def clip(twins, rng):
    twins.train(1, rng.random() < 0.5, lambda m: nn.utils.clip_grad_norm_(m.parameters(), 0.1))


def change_gradients(twins, rng):
    def change(module):
        module[4].bias.grad = None if is_dropped else module[4].bias.grad.sign()

    is_dropped = rng.random() < 0.5
    twins.train(1, rng.random() < 0.5, change)


ACTIONS = [resume, freeze_or_unfreeze, replace_the_head, move, assign_data, load_by_assignment]
ACTIONS += [clone, accumulate, clip, change_gradients]


@both_optimisers
@pytest.mark.parametrize("seed", range(4))
def test_a_random_walk_over_what_users_do(cls, seed):
    rng = random.Random(seed)
    twins = Twins(
        cls,
        make=lambda: mlp().insert(3, nn.BatchNorm1d(4))[:4].append(nn.Linear(4, 2)),
        local_steps=1 + seed % 2,
    )
    for action in rng.sample(3 * ACTIONS, 3 * len(ACTIONS)):
        action(twins, rng)
        twins.train(rng.randrange(3), batched=rng.random() < 0.5).assert_equal(1e-8)


@both_optimisers
def test_it_resumes_with_the_same_bits_and_nodes(cls):
    whole, interrupted = (Twins(cls, local_steps=2).train(3) for _ in range(2))
    resume(interrupted)
    states = (twins.train(6).nodes.state_dict() for twins in (whole, interrupted))
    torch.testing.assert_close(*states, rtol=0, atol=0)


@both_optimisers
@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_torch_s_checkpoints_take_no_round_and_lose_none(cls, tmp_path):
    from torch.distributed import checkpoint

    def state_of(twins):
        return dict(
            zip("mo", checkpoints.get_state_dict(twins.nodes, twins.optimizer), strict=True)
        )

    twins, fresh = Twins(cls).train(), Twins(cls)
    checkpoint.save(state_of(twins), checkpoint_id=tmp_path, no_dist=True)
    state = state_of(fresh)
    assert fresh.nodes.round == 0
    checkpoint.load(state, checkpoint_id=tmp_path, no_dist=True)
    twins.nodes, twins.optimizer = fresh.nodes, fresh.optimizer
    checkpoints.set_state_dict(
        twins.nodes, twins.optimizer, model_state_dict=state["m"], optim_state_dict=state["o"]
    )
    twins.train().assert_equal()


@both_optimisers
def test_schedulers_and_a_warm_up_from_zero(cls):
    twins = Twins(cls, params=by_kind)
    optimizers = twins.optimizer, *twins.plain
    schedulers = [torch.optim.lr_scheduler.LambdaLR(o, [abs, lambda t: t / 2]) for o in optimizers]
    for _ in range(4):
        twins.train(1)
        for scheduler in schedulers:
            scheduler.step()
    twins.assert_equal()
    assert twins.nodes.round == 4


@pytest.mark.parametrize(("cls", "options"), [(SGD, {}), (AdamW, {}), (AdamW, {"fused": True})])
def test_a_step_that_a_gradient_scaler_skips_is_no_round(cls, options):
    torch.manual_seed(0)
    model, x = Real(), torch.randn(2, 6, 4)
    scaled, plain = (tk.Nodes(model, 8, "ring", active=2) for _ in range(2))
    optimizer, reference = (nodes.optimizer(cls, lr=0.1, **options) for nodes in (scaled, plain))
    scaler = torch.amp.GradScaler("cpu")
    for factor in (torch.inf, 1):
        optimizer.zero_grad()
        scaled.backward(lambda y, _, f=factor: scaler.scale(f * y.square().mean()), x)
        scaler.step(optimizer)
        scaler.update()
    plain.backward(lambda y, _: y.square().mean(), x)
    reference.step()
    assert (scaled.round, list(scaled.active)) == (1, list(plain.active))
    torch.testing.assert_close(list(scaled.parameters()), list(plain.parameters()))


@both_optimisers
def test_accelerate_accumulates_saves_and_loads(cls, tmp_path):
    accelerate = pytest.importorskip("accelerate")
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
    twins = Twins(cls, make=Real)
    nodes, optimizer = accelerator.prepare(twins.nodes, twins.optimizer)

    def train(steps):
        for _ in range(steps):
            with accelerator.accumulate(nodes):
                for node, module in nodes.active.items():
                    x = torch.arange(24.0).add(node).sin().double().view(6, 4)
                    accelerator.backward(module(x).square().mean())
                optimizer.step()
                optimizer.zero_grad()
        return copy.deepcopy(nodes.state_dict())

    train(4)
    accelerator.save_state(tmp_path)
    later = train(4)
    accelerator.load_state(tmp_path)
    assert nodes.round == 2
    torch.testing.assert_close(train(4), later, rtol=0, atol=0)


@both_optimisers
def test_a_closure_and_the_hooks_run_once(cls):
    twins, calls = Twins(cls), []
    twins.optimizer.register_step_post_hook(lambda *_: calls.append("hook"))
    with torch.no_grad():
        assert twins.optimizer.step(lambda: twins.backward() or calls.append("closure") or 7) == 7
    for optimizer in twins.plain:
        optimizer.step()
    twins.average(twins.matrices[0])
    twins.assert_equal()
    assert calls == ["closure", "hook"]


@both_optimisers
def test_muon_is_stepped_before_the_optimiser_of_the_nodes(cls):
    twins = Twins(cls, params=lambda module: by_kind(module)[1:])
    muons = [
        torch.optim.Muon(by_kind(m)[0]["params"], lr=0.01) for m in (twins.nodes, *twins.theirs)
    ]
    for _ in range(3):
        for module in twins.modules():
            module.zero_grad()
        twins.backward()
        for muon in muons:
            muon.step()
        twins.step()
    twins.assert_equal()


@both_optimisers
def test_an_added_layer_is_mixed_and_may_get_a_group(cls):
    twins, layer = Twins(cls).train(), nn.Linear(2, 2).double()
    for module in twins.modules():
        module.append(copy.deepcopy(layer))
    twins.optimizer.add_param_group({"params": [m[5].weight for m in twins.nodes.models]})
    for module, optimizer in zip(twins.theirs, twins.plain, strict=True):
        optimizer.add_param_group({"params": [module[5].weight]})
    twins.train(batched=True).assert_equal()


@pytest.mark.parametrize(("batched", "shapes"), [(False, [50]), (True, [16, 4, 16, 4, 8, 2])])
def test_sgd_is_the_fused_kernel(monkeypatch, batched, shapes):
    calls, sgd_mix = [], tk.sgd_mix
    monkeypatch.setattr(tk.ops, "sgd_mix", lambda *a, **k: calls.append(sgd_mix(*a, **k)))
    Twins().train(1, batched)
    assert [rows.shape for rows in calls] == [(4, width) for width in shapes]


def test_a_gradient_of_a_batched_pass_may_be_kept():
    kept = []
    Twins().train(3, True, lambda module: kept.append(module[0].weight.grad))
    by_step = torch.stack(kept).view(3, 2, 4, 4, 4)
    torch.testing.assert_close(by_step[:, 0], by_step[:, 1])


def test_dropout_differs_between_nodes_and_follows_the_mode():
    nodes = tk.Nodes(nn.Sequential(nn.Linear(4, 64), nn.Dropout()), 4, "ring")
    x = torch.ones(4, 8, 4)
    assert len(nodes.backward(lambda y, _: y.sum(), x).unique()) == 4
    assert len(nodes.eval().backward(lambda y, _: y.sum(), x).unique()) == 1


class TwoInputs(nn.Bilinear):
    def forward(self, left, right):
        return {"y": super().forward(left, right)}


@pytest.mark.filterwarnings("ignore:There is a performance drop")
def test_inputs_may_be_tuples_or_dicts():
    nodes, (a, b) = tk.Nodes(TwoInputs(3, 3, 1), 2, "ring"), torch.randn(2, 2, 5, 3)
    expected = torch.stack([nodes.models[i](a[i], b[i])["y"].sum() for i in range(2)])
    for inputs in ((a, b), {"right": b, "left": a}):
        torch.testing.assert_close(nodes.backward(lambda out, _: out["y"].sum(), inputs), expected)


@pytest.mark.parametrize("width", [4, 128])
def test_autocast_gives_about_the_gradients_of_the_loop(width):
    torch.manual_seed(0)
    model, x = nn.Linear(64, width), torch.randn(2, 3, 64)
    nodes = tk.Nodes(model, 2, "ring")
    with torch.autocast("cpu", torch.bfloat16):
        nodes.backward(lambda y, _: y.square().mean(), x)
        model(x[1]).square().mean().backward()
    error = nodes.models[1].weight.grad - model.weight.grad
    assert error.norm() < 0.02 * model.weight.grad.norm()  # bfloat16 has 8 bits


@both_forms
def test_a_compiled_model(batched):
    twins = Twins(make=lambda: torch.compile(mlp(), backend="eager")).train(2, batched)
    twins.assert_equal()


def test_active_nodes_are_uniform_and_depend_only_on_the_seed():
    def draws(seed, rounds, k=2):
        nodes = tk.Nodes(nn.Linear(1, 1), 4, "ring", active=k, seed=seed)
        optimizer = nodes.optimizer(SGD)
        return [optimizer.step() or tuple(nodes.active) for _ in range(rounds)]

    counts = Counter(draws(0, 1200))
    assert len(counts) == 4 * 3
    assert all(60 < count < 140 for count in counts.values())  # four standard deviations
    assert draws(1, 20) == draws(1, 20) != draws(2, 20)
    assert set(draws(0, 5, None)) == {(0, 1, 2, 3)} != set(draws(0, 5, 4))


@both_optimisers
def test_the_user_may_choose_the_nodes(cls):
    nodes = tk.Nodes(mlp(), 9, "ring", active=[7, 2])
    assert nodes.active == {7: nodes.models[0], 2: nodes.models[1]}
    nodes.optimizer(cls).step(active=torch.tensor([3, 7]))
    assert list(nodes.active) == [3, 7]
    nodes.active = [8, 0]
    assert list(nodes.active) == [8, 0]


def test_a_function_is_asked_once_for_each_round():
    twins, asked = Twins(), []
    twins.nodes.graph = lambda t: asked.append(t) or twins.matrices[t % 3]
    twins.train().assert_equal()
    assert asked == [0, 1, 2, 3]


@pytest.mark.parametrize(
    "graph", [*GRAPHS, "base-2", "base-4", {"name": "ring", "self_weight": 0.6}], ids=str
)
def test_a_name_means_the_graph_of_a_suite(graph):
    for k in (1, 8) if graph == "hyper_hypercube" else (1, 7, 12):
        nodes = tk.Nodes(nn.Linear(k, 1, bias=False).double(), 50, graph, active=k)
        optimizer, topology = nodes.optimizer(SGD), tb.topology(graph, k)
        for t in range(topology.period + 1):
            nn.utils.vector_to_parameters(torch.eye(k).double().ravel(), nodes.parameters())
            optimizer.step()
            assert torch.equal(torch.cat(list(nodes.parameters())), topology.matrix(t))


@pytest.mark.parametrize(("topology", "k"), [("ring", 5), ("base-2", 6), ("exponential", 12)])
@pytest.mark.parametrize("gossips", [False, True], ids=["own momentum", "gossiped momentum"])
def test_it_has_the_bits_of_the_simulator_s_teleportation(topology, k, gossips):
    n, rounds, step = 12, 40, {"lr": 0.01, "momentum": 0.9}
    method = {"name": "teleportation", "gossip_momentum": gossips}
    settings = {"nodes": n, "active": k, "topology": topology, "rounds": rounds}
    spec = tb.RunSpec(algorithm=method, problem="quadratic", **step, **settings)
    run = spec.resolve()
    problem = run.problem.fleet([run.member], torch.device("cpu"))
    holders, noise = run.holders(0), torch.from_numpy(problem.draw(0, 0, run.holders(0)))
    nodes = tk.Nodes(nn.ParameterList([problem.initial(0).flatten()]), n, topology, active=k)
    nodes.active = holders[0]
    optimizer = nodes.optimizer(SGD, gossip_state=["momentum_buffer"] * gossips, **step)
    for t in range(rounds):
        optimizer.zero_grad()
        x = torch.stack([module[0] for module in nodes.active.values()])
        x.backward(problem.gradient(x.detach(), torch.tensor(list(nodes.active)), noise[t]))
        optimizer.step(active=holders[t + 1])
    record = tb.run(spec, "cpu", keep="rows", compile="off")
    for row, module in enumerate(nodes.active.values()):
        assert torch.equal(module[0], record.state_dict(row)["x"])


class Branching(nn.Linear):
    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -x)


class Remembering(nn.Linear):
    def forward(self, x):
        self.last = super().forward(x)
        return self.last


def make(model=None, **options):
    return tk.Nodes(model or mlp(), 3, "ring", **options)


def backward(nodes, loss=F.mse_loss, k=3):
    nodes.backward(loss, torch.ones(k, 2, 4), torch.ones(k, 2, 2))
    return nodes


def changed(change, model=None):
    nodes = make(model)
    change(nodes)
    return nodes


def with_compiled_forward():
    model = mlp()
    model.forward = torch.compile(model.forward, backend="eager")
    return model


BAD = {
    "must be one torch module": lambda: make([mlp()]),
    "has no values yet": lambda: make(nn.LazyLinear(1)),
    "wrap the module and not its method": lambda: make(with_compiled_forward()),
    "n must be at least 1": lambda: tk.Nodes(mlp(), 0, "ring"),
    "active must be in 0..3, got 4": lambda: make(active=4),
    "at least one node": lambda: make(active=0),
    "unknown graph 'base-1'": lambda: tk.Nodes(mlp(), 3, "base-1"),
    "has the options ['self_weight']": lambda: tk.Nodes(mlp(), 3, {"name": "ring", "degree": 2}),
    "degree must be an integer": lambda: tk.Nodes(mlp(), 3, {"name": "base", "degree": 0}),
    "row 0 of W sums to 0.99": lambda: tk.Nodes(mlp(), 3, torch.ones(3, 3).double() * 0.33),
    "row 0 of W sums to 2": lambda: tk.Nodes(mlp(), 3, lambda _: 2 * torch.eye(3)),
    "round 1 has 3 rows": lambda: [
        optimizer.step()
        for optimizer in [tk.Nodes(mlp(), 3, lambda t: directed(2 + t)).optimizer(SGD)] * 2
    ],
    "nodes.models was replaced": lambda: changed(lambda n: n.models.insert(0, mlp())).active,
    "LBFGS treats all": lambda: make().optimizer(torch.optim.LBFGS),
    "an optimiser already": lambda: changed(lambda nodes: nodes.optimizer(SGD)).optimizer(AdamW),
    "must be a class": lambda: make().optimizer("adam"),
    "a function of one module": lambda: make().optimizer(SGD, params=mlp().parameters()),
    "no parameter to train": lambda: make(mlp().requires_grad_(False)).optimizer(SGD),
    "to the last step": lambda: make(active=1).optimizer(SGD, local_steps=2).step(active=[0]),
    "has ['exp_avg', 'exp_avg_sq', 'step']": lambda: (
        backward(make()).optimizer(AdamW, gossip_state="z").step()
    ),
    "optimiser has []": lambda: make().optimizer(SGD, gossip_state=["momentum_buffer"]).step(),
    "unfreeze it in the model before": lambda: make(Real()).requires_grad_().optimizer(SGD),
    "the shape (3, batch, ...), got shape (2, 2, 4)": lambda: backward(make(), k=2),
    "one number for a node": lambda: backward(make(), torch.sub),
    "for node, module in nodes.active.items()": lambda: backward(make(Branching(4, 2))),
    'the attribute "last"': lambda: backward(make(Remembering(4, 2))),
    "call nodes.train()": lambda: backward(changed(lambda nodes: nodes.models[0].eval())),
    "only some modules have frozen": lambda: backward(
        changed(lambda nodes: nodes.models[1].requires_grad_(False))
    ),
    "that of 2 active of 3 nodes": lambda: make().load_state_dict(make(active=2).state_dict()),
    "which these nodes hold once": lambda: tk.Nodes(
        mlp().requires_grad_(False), 9, directed(4)
    ).load_state_dict(Twins().train().nodes.state_dict()),
}


@pytest.mark.parametrize("message", BAD)
def test_what_cannot_work_is_refused(message):
    with pytest.raises(ValueError) as error:  # noqa: PT011 - the message is compared below
        BAD[message]()
    assert message in str(error.value)
