"""`tb.Node` trains as the same loop does in plain torch, and as DistributedDataParallel does."""

import copy
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

import teleport_bench as tb
from teleport_bench.core import plugins
from teleport_bench.core.errors import UserError
from teleport_bench.distributed.threads import Mailboxes

ROUNDS = 12


class Net(nn.Module):
    """A frozen layer, a trained one, and a branch that only every third round uses."""

    def __init__(self):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        self.base = nn.Linear(3, 4).requires_grad_(False)
        self.head = nn.Linear(4, 1)
        self.branch = nn.Linear(4, 1)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)

    def forward(self, x, t):
        hidden = self.base(x).tanh()
        return self.head(hidden) + (self.branch(hidden) if t % 3 == 0 else 0)


def loss_of(module, t, rank=0):
    x = torch.randn(8, 3, generator=torch.Generator().manual_seed(100 * rank + t))
    return (module(x, t) - x.sum(1, keepdim=True)).square().mean()


def vector(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach()


def nothing(*_):
    pass


def load_first(module, t):
    if t == 0:
        module.load_state_dict({k: v + 1 for k, v in module.state_dict().items()})


def assign_later(module, t):
    if t == 5:
        module.head.weight.data = torch.ones(1, 4)


def clamp(module, _):
    with torch.no_grad():
        module.head.weight.clamp_(-0.1, 0.1)


def freeze(module, t):
    module.head.requires_grad_(t < 4)
    module.head.bias.requires_grad_(True)


def unfreeze(module, t):
    module.base.requires_grad_(t >= 4)


def alternate(module, t):
    module.base.requires_grad_(t % 2 == 1)
    module.head.requires_grad_(t % 2 == 0)


HABITS = [nothing, load_first, assign_later, clamp, freeze, unfreeze, alternate]


def plain(make_optimizer, habit, size=1):
    """Train one module on the mean loss of all nodes."""
    module = Net()
    optimizer = make_optimizer(module.parameters())
    for t in range(ROUNDS):
        habit(module, t)

        def closure(t=t):
            optimizer.zero_grad()
            loss = sum(loss_of(module, t, rank) for rank in range(size)) / size
            loss.backward()
            return loss.detach()

        optimizer.step(closure)
    return vector(module)


def as_node(wire, make_optimizer, habit, rounds=ROUNDS, **settings):
    module = Net()
    optimizer = make_optimizer(module.parameters()) if make_optimizer else None
    node = tb.Node(module, optimizer, wire=wire, **settings)
    while node.round < rounds:
        habit(module, node.round)
        node.step(lambda: loss_of(module, node.round, wire.rank))
    node.close()
    return vector(module)


def adamw(parameters):
    return torch.optim.AdamW(parameters, lr=0.05, weight_decay=0.1)


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9, weight_decay=0.1)


def lbfgs(parameters):
    return torch.optim.LBFGS(parameters, lr=0.1, max_iter=2)


@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.parametrize("optimizer", [adamw, sgd])
def test_one_node_has_the_bits_of_the_plain_loop(optimizer, habit):
    assert torch.equal(as_node(Mailboxes(1).wire(0), optimizer, habit), plain(optimizer, habit))


def test_an_optimizer_may_evaluate_the_loss_itself():
    assert torch.equal(as_node(Mailboxes(1).wire(0), lbfgs, nothing), plain(lbfgs, nothing))
    with pytest.raises(UserError, match="LBFGS computes its own gradients"):
        as_node(Mailboxes(1).wire(0), lbfgs, nothing, algorithm="allreduce")


@pytest.mark.parametrize("habit", HABITS)
def test_the_steps_of_an_algorithm_skip_what_sgd_skips(habit):
    trained = as_node(Mailboxes(1).wire(0), None, habit, lr=0.05, momentum=0.9, weight_decay=0.1)
    torch.testing.assert_close(trained, plain(sgd, habit))


@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.parametrize(("algorithm", "optimizer"), [("allreduce", adamw), ("dsgd", sgd)])
def test_the_complete_graph_is_training_on_all_batches(algorithm, optimizer, habit, together):
    settings = {"algorithm": algorithm, "topology": "complete"}
    for trained in together(lambda wire: as_node(wire, optimizer, habit, **settings), 3):
        torch.testing.assert_close(trained, plain(optimizer, habit, size=3))


@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "teleportation", "active": 2, "momentum": 0.5},
        {"algorithm": "teleportation", "active": 2, "optimizer": "adamw"},
        {"algorithm": "teleportation_ahead", "active": 2},
        {"algorithm": "gradient_tracking"},
        {"algorithm": "choco_sgd"},
        {"algorithm": "d2"},
    ],
    ids=str,
)
def test_a_parameter_that_is_unfrozen_later_is_trained_and_mixed(settings, together):
    def train(wire):
        module = nn.ParameterList([torch.full((20,), 3.0), torch.ones(20)])
        module[0].requires_grad_(False)
        node = tb.Node(module, lr=0.1, weight_decay=1e-3, wire=wire, **settings)
        while node.round < 60:
            if node.round == 5:
                assert module[0].tolist() == [3.0] * 20
                module[0].requires_grad_(True)
            node.step(lambda: sum((p - 1 - 0.1 * wire.rank).square().sum() for p in module))
        node.average()
        return vector(module)

    first, *others = together(train, 3)
    assert all(torch.equal(first, other) for other in others)
    torch.testing.assert_close(first, torch.full((40,), 1.1), atol=0.1, rtol=0)


@pytest.mark.parametrize("algorithm", ["dsgd", "choco_sgd", "dcd"])
def test_training_continues_from_the_average(algorithm, together):
    def train(wire):
        module = Net()
        node = tb.Node(module, lr=0.1, algorithm=algorithm, topology="ring", wire=wire)
        for t in range(3):
            node.step(lambda t=t: loss_of(module, t, wire.rank))
        node.average()
        mean = vector(module)
        node.step(lambda: 0 * loss_of(module, 0))
        torch.testing.assert_close(vector(module), mean)

    together(train, 5)


def test_frozen_parameters_of_any_dtype_are_those_of_process_0(together):
    def start(wire):
        module = Net()
        module.base.to(torch.bfloat16)
        nn.init.constant_(module.base.weight, 1 + wire.rank)
        tb.Node(module, lr=0.1, wire=wire)
        return module.base.weight.unique().tolist()

    assert together(start, 3) == [[1.0]] * 3


def test_modules_that_do_not_match_are_reported(together):
    def start(wire, change):
        module = Net()
        change(module, wire.rank)
        tb.Node(module, lr=0.1, wire=wire)

    with pytest.raises(UserError, match="processes 0 and 2 differ in the names, shapes"):
        together(lambda wire: start(wire, lambda m, rank: m.base.requires_grad_(rank == 2)), 3)
    with pytest.warns(UserWarning, match="buffers of the module differ between processes 0 and 1"):
        together(
            lambda wire: start(wire, lambda m, rank: m.register_buffer("b", torch.tensor(rank))), 2
        )


def test_changes_that_an_algorithm_cannot_follow_are_refused(together):
    with pytest.raises(UserError, match="keeps copies of them at the neighbours"):
        together(lambda wire: as_node(wire, sgd, assign_later, algorithm="choco_sgd"), 2)
    with pytest.raises(UserError, match="RelaySGD has no earlier messages for them"):
        together(lambda wire: as_node(wire, sgd, unfreeze, algorithm="relaysgd"), 2)
    module = Net()
    node = tb.Node(module, lr=0.1, wire=Mailboxes(1).wire(0))
    with pytest.raises(UserError, match=r"'base\.weight' was unfrozen inside the function"):
        node.step(lambda: loss_of(module.requires_grad_(True), 0))


@pytest.mark.parametrize("algorithm", ["dsgd", "allreduce"])
def test_sparse_gradients(algorithm, together):
    start = nn.Embedding(5, 2, sparse=True)

    def loss(module, rank):
        return module(torch.tensor([rank, 3])).square().sum()

    def train(wire):
        module = copy.deepcopy(start)
        optimizer = torch.optim.SparseAdam(module.parameters(), lr=0.1)
        node = tb.Node(module, optimizer, algorithm=algorithm, wire=wire)
        for _ in range(5):
            node.step(lambda: loss(module, wire.rank))
        return vector(module)

    size = 2 if algorithm == "allreduce" else 1
    module = copy.deepcopy(start)
    optimizer = torch.optim.SparseAdam(module.parameters(), lr=0.1)
    for _ in range(5):
        optimizer.zero_grad()
        (sum(loss(module, rank) for rank in range(size)) / size).backward()
        optimizer.step()
    torch.testing.assert_close(together(train, size)[0], vector(module))


def test_the_cosine_is_that_of_torch_if_the_rounds_are_known():
    module = Net()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    scheduler = lr_scheduler.CosineAnnealingLR(optimizer, ROUNDS)
    for t in range(ROUNDS):
        optimizer.zero_grad()
        loss_of(module, t).backward()
        optimizer.step()
        scheduler.step()
    other = Net()
    node = tb.Node(other, lr=0.1, schedule="cosine", rounds=ROUNDS, wire=Mailboxes(1).wire(0))
    for t in range(ROUNDS):
        node.step(lambda t=t: loss_of(other, t))
    torch.testing.assert_close(vector(other), vector(module))
    with pytest.raises(UserError, match="has made all of its 12 rounds"):
        node.step(lambda: loss_of(other, 0))
    with pytest.raises(UserError, match="'cosine' needs the length of your loop"):
        tb.Node(Net(), lr=0.1, schedule="cosine", wire=Mailboxes(1).wire(0))
    tb.Node(Net(), lr=0.1, schedule={"name": "step", "milestones": [5]}, wire=Mailboxes(1).wire(0))


SCHEDULERS = {
    "milestones": lambda o: lr_scheduler.MultiStepLR(o, [5, 9]),
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, 0.1, total_steps=ROUNDS + 1),
    "function": lambda o: lr_scheduler.LambdaLR(o, lambda t: 1 / (1 + t)),
    "sequence": lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o), lr_scheduler.CosineAnnealingLR(o, 8)], [3]
    ),
}


def scheduled(wire, name, rounds, *, passed=True, **options):
    module = Net()
    optimizer = sgd(module.parameters())
    scheduler = SCHEDULERS[name](optimizer)
    node = tb.Node(module, optimizer, scheduler=scheduler if passed else (), wire=wire, **options)
    while node.round < rounds:
        unfreeze(module, node.round)
        node.step(lambda: loss_of(module, node.round, wire.rank))
        scheduler.step()
    node.close()
    return vector(module).tolist()


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_restart_keeps_the_scheduler_and_the_unfrozen_parameters(name, together, tmp_path):
    whole = together(lambda wire: scheduled(wire, name, ROUNDS), 2)
    for rounds in (4, 6, ROUNDS):
        resumed = together(
            lambda wire, n=rounds: scheduled(wire, name, n, checkpoints=tmp_path, every=3), 2
        )
    assert resumed == whole


def test_a_scheduler_that_would_not_be_saved_is_refused_before_the_first_round(tmp_path):
    with pytest.raises(tb.UserError, match="has a scheduler, which would begin again"):
        scheduled(Mailboxes(1).wire(0), "milestones", 7, passed=False, checkpoints=tmp_path)
    module = Net()
    node = tb.Node(
        module, sgd(module.parameters()), wire=Mailboxes(1).wire(0), checkpoints=tmp_path
    )
    SCHEDULERS["milestones"](node.optimizer)
    with pytest.raises(tb.UserError, match="make it before the node"):
        node.step(lambda: loss_of(module, 0, 0))


def test_a_checkpoint_without_its_scheduler_only_resumes_with_an_advanced_one(tmp_path):
    def start(n_steps=None):
        module = Net()
        optimizer = torch.optim.SGD(module.parameters(), 0.1)
        schedulers = [] if n_steps is None else [SCHEDULERS["function"](optimizer)]
        for _ in range(n_steps or 0):
            optimizer.step()
            schedulers[0].step()
        options = {"wire": Mailboxes(1).wire(0), "checkpoints": tmp_path, "every": 2}
        return tb.Node(module, optimizer, scheduler=schedulers, **options)

    node = start()
    node.step(lambda: loss_of(node.module, 0, 0))
    SCHEDULERS["function"](node.optimizer)
    node.step(lambda: loss_of(node.module, 1, 0))
    for n_steps in (None, 0):
        with pytest.raises(tb.UserError, match="lacks the optimiser's scheduler"):
            start(n_steps)
    assert start(1).round == 2


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({}, None),
        ({"foreach": False}, None),
        ({"lr": 0.2}, r"lr of the optimiser \(0.1 then, 0.2 now\)"),
        ({"weight_decay": 0.5}, "weight_decay of the optimiser"),
        ({"kind": torch.optim.AdamW}, r"the optimiser \(Adam then, AdamW now\)"),
        ({"gamma": 0.9}, "gamma of the scheduler"),
    ],
)
def test_a_checkpoint_of_other_hyperparameters_is_refused(change, named, together, tmp_path):
    def train(wire, kind=torch.optim.Adam, gamma=0.5, lr=0.1, **options):
        module = Net()
        optimizer = kind(module.parameters(), lr, **options)
        scheduler = lr_scheduler.StepLR(optimizer, 1, gamma)
        node = tb.Node(
            module, optimizer, scheduler=scheduler, wire=wire, checkpoints=tmp_path, every=2
        )
        began = node.round
        while node.round < 4:
            node.step(lambda: loss_of(module, node.round, wire.rank))
            scheduler.step()
        node.close()
        return began

    def restart(wire):
        if named is None:
            return train(wire, **change)
        with pytest.raises(tb.UserError, match=named):
            train(wire, **change if wire.rank else {})
        return train(wire)

    assert together(train, 2) == [0, 0]
    assert together(restart, 2) == [4, 4]


def test_a_checkpoint_of_an_edited_method_is_refused_unless_accepted(tmp_path):
    def start(comment, **options):
        plugins.LOADED.clear()
        (tmp_path / "mine.py").write_text(
            "import teleport_bench as tb\n"
            "@tb.ALGORITHMS.register('mine')\n"
            f"class Mine(tb.ALGORITHMS['dsgd'].component): pass  # {comment}\n"
        )
        tb.load_plugin(tmp_path / "mine.py")
        options |= {"wire": Mailboxes(1).wire(0), "checkpoints": tmp_path, "every": 1}
        return tb.Node(Net(), algorithm="mine", lr=0.1, **options)

    node = start("first")
    node.step(lambda: loss_of(node.module, 0, 0))
    assert start("first").round == 1
    with pytest.raises(tb.UserError, match=r"mine\.py has been edited"):
        start("second")
    assert start("second", accept_outdated=True).round == 1


def compare_with_ddp():
    """In each process of torchrun, train with DistributedDataParallel and then with a node."""
    module = Net()
    optimizer = adamw(module.parameters())
    node = tb.Node(module, optimizer, algorithm="allreduce")  # it also connects the processes
    reference = Net()
    reference_optimizer = adamw(reference.parameters())
    for t in range(ROUNDS):
        for each in (module, reference):
            unfreeze(each, t)
            load_first(each, t)
        if t in (0, 4):  # it only synchronises what is trainable when it is built
            parallel = nn.parallel.DistributedDataParallel(reference, find_unused_parameters=True)
        reference_optimizer.zero_grad()
        loss_of(parallel, t, node.rank).backward()
        reference_optimizer.step()
        node.step(lambda t=t: loss_of(module, t, node.rank))
    node.close()
    print(f"difference {(vector(module) - vector(reference)).abs().max():.1e}", flush=True)
    torch.testing.assert_close(vector(module), vector(reference))


def test_real_processes_train_as_distributed_data_parallel():
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--standalone"]
    command += ["--local-addr=127.0.0.1", str(Path(__file__))]
    finished = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert finished.returncode == 0, finished.stderr
    assert finished.stdout.count("difference") == 2


if __name__ == "__main__":
    compare_with_ddp()


@pytest.mark.parametrize("settings", [{}, {"algorithm": "teleportation", "active": 2}])
def test_the_mean_model_has_the_mean_statistics_of_batch_normalisation(settings):
    modules = [nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2)) for _ in range(4)]

    def train(wire):
        module = modules[wire.rank]
        x = wire.rank + torch.randn(8, 3, generator=torch.Generator().manual_seed(wire.rank))
        node = tb.Node(module, lr=0.01, wire=wire, **settings)
        for _ in range(ROUNDS):
            node.step(lambda: module(x).sin().mean())
        local = module[1].running_mean.clone(), module[1].running_var.clone()
        node.average()
        node.close()
        return torch.stack(local)

    local = torch.stack(Mailboxes(4).together(train))
    assert not torch.allclose(local[0], local[3])
    for module in modules:
        statistics = torch.stack([module[1].running_mean, module[1].running_var])
        torch.testing.assert_close(statistics, local.mean(0))
