"""Real nodes that are killed, or lose their disks, keep what they have saved."""

import contextlib
import itertools
import random
import re
import shutil
import signal
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from killed import KilledError

import teleport_bench as tb
from teleport_bench.cli.execute import stoppable
from teleport_bench.core import sigterm
from teleport_bench.distributed import node_checkpoints, polls
from teleport_bench.distributed.runs import execute
from teleport_bench.distributed.threads import Mailboxes
from teleport_bench.record import checkpoint

TOKENS = {"algorithm": "teleportation", "active": 1}


@pytest.fixture
def train(together, tmp_path):
    """Train three nodes, each with its own disk; return their first round and their mean."""

    def train(rounds, folder=tmp_path, every=(2, 2, 2), dies_at=None, **settings):
        def one(wire):
            module = torch.nn.Linear(1, 1, bias=False)
            torch.nn.init.ones_(module.weight)
            saving = {"checkpoints": folder and folder / str(wire.rank), "every": every[wire.rank]}
            node = tb.Node(module, lr=0.1, momentum=0.5, wire=wire, **saving, **settings)
            began = node.round
            while node.round < rounds:
                if (wire.rank, node.round) == dies_at:
                    raise KilledError
                node.step(lambda: (module.weight - wire.rank**2).square().sum())
            node.average()
            node.close()
            return began, module.weight.item()

        (result,) = set(together(one, 3))
        return result

    return train


def files_in(folder):
    return {path: path.read_bytes() for path in folder.glob("*/*")}


@pytest.mark.parametrize("rounds", [2, 6])
def test_a_replaced_machine_stops_all_until_its_files_are_back(train, tmp_path, rounds):
    _, mean = train(rounds, **TOKENS)
    states = [torch.load(tmp_path / f"{i}/node{i}-{rounds}.pt")["state"] for i in range(3)]
    idle = next(i for i, state in enumerate(states) if not len(state.get("x", ())))
    backup = (tmp_path / str(idle)).rename(tmp_path / "backup")
    before = files_in(tmp_path)
    for _ in range(2):  # torchrun tries again
        with pytest.raises(tb.UserError, match=rf"node {idle} lacks .*-{rounds}\.pt") as refusal:
            train(9, **TOKENS)
    assert files_in(tmp_path) == before
    (advice,) = re.findall(r"load_state_dict\((.*)\) before", str(refusal.value))
    assert eval(advice)["weight"].item() == mean
    shutil.copytree(backup, tmp_path / str(idle))
    assert train(9, **TOKENS) == (rounds, train(9, None, **TOKENS)[1])


def test_machines_that_all_got_other_ranks_do_not_start_again(train, tmp_path):
    train(4)
    for old, new in ("23", "12", "01", "30"):
        (tmp_path / old).rename(tmp_path / new)
    with pytest.raises(tb.UserError, match="node 0 lacks its files"):
        train(9)


def test_a_truncated_checkpoint_costs_one_interval(train, tmp_path):
    _, mean = train(7)
    path = tmp_path / "1/node1-6.pt"
    path.write_bytes(path.read_bytes()[:500])
    with pytest.warns(tb.TeleportWarning, match=r"node1-6\.pt is damaged"):
        assert train(5)[0] == 4
    assert not [*tmp_path.glob("*/*-6.pt")], "they would be mixed with those of the next attempt"
    assert train(7) == (4, mean)


def test_nodes_with_different_intervals_resume(train):
    _, mean = train(11, every=(1, 2, 3))
    assert train(11, every=(1, 2, 3)) == (6, mean)


@pytest.mark.parametrize("rank", range(3))
def test_idle_nodes_do_not_outrun_the_last_common_round(train, rank):
    with pytest.raises(KilledError):
        train(30, every=(1, 1, 1), dies_at=(rank, 5), **TOKENS)
    assert train(12, **TOKENS) == (5, train(12, None, **TOKENS)[1])


@pytest.mark.parametrize("settings", [{}, TOKENS])
def test_nodes_may_be_killed_before_any_operation_on_checkpoints(train, tmp_path, settings):
    _, mean = train(7, None, **settings)

    def dying(function, countdown):
        def call(*arguments):
            if next(countdown) == 0:
                raise KilledError
            return function(*arguments)

        return call

    for moment in range(33):  # three nodes, with two operations at the start and three a checkpoint
        folder = tmp_path / str(moment)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".* before all nodes had saved their first")
            # the restart is killed too, unless it needs fewer operations
            for at, ending in ((moment, pytest.raises), (moment % 5, contextlib.suppress)):
                countdown = itertools.count(at, -1)
                with pytest.MonkeyPatch.context() as patch, ending(KilledError):
                    for name in ("write_atomically", "remove", "barrier"):
                        function = dying(getattr(node_checkpoints, name), countdown)
                        patch.setattr(node_checkpoints, name, function)
                    train(7, folder, **settings)
            began, resumed = train(7, folder, **settings)
        assert began >= 2 * ((moment - 6) // 9)
        assert resumed == mean


def test_a_full_disk_of_one_node_keeps_the_last_common_round(train, monkeypatch):
    train(4)
    write = node_checkpoints.write_atomically

    def write_unless_full(path, content):
        if path.name.startswith("node1"):
            raise OSError(28, "No space left on device")
        write(path, content)

    with monkeypatch.context() as patch:
        patch.setattr(node_checkpoints, "write_atomically", write_unless_full)
        with pytest.warns(tb.TeleportWarning, match="cannot write the checkpoint") as warned:
            _, mean = train(11)
    assert len(warned) == 1
    assert train(11) == (4, mean)


def train_alone(folder, rounds, factor=None):
    """Train a module with dropout on batches from all global generators; return its parameters."""
    torch.manual_seed(0)
    np.random.seed(0)  # noqa: NPY002
    random.seed(0)
    module = torch.nn.Sequential(torch.nn.Dropout(0.5), torch.nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(module.parameters(), lr=0.01)
    schedulers = [torch.optim.lr_scheduler.LambdaLR(optimizer, factor)] if factor else []
    wire = Mailboxes(1).wire(0)
    node = tb.Node(module, optimizer, scheduler=schedulers, checkpoints=folder, every=3, wire=wire)
    began = node.round
    while node.round < rounds:
        x = torch.randn(4, 8) + np.random.randn() + random.gauss(0, 1)  # noqa: NPY002
        node.step(lambda x=x: module(x).square().mean())
        for scheduler in schedulers:
            scheduler.step()
    node.close()
    return began, node.flat().tolist()


class Table:
    """A schedule whose state has an array."""

    def __init__(self):
        self.factors = np.linspace(1, 0, 10)

    def __call__(self, t):
        return self.factors[t]


@pytest.mark.parametrize(
    "factor", [None, lambda t: np.cos(t / 9), lambda t: np.cos(np.float32(t / 9)), Table()]
)
def test_a_node_resumes_to_the_bit_with_dropout_and_numpy(factor, tmp_path):
    _, whole = train_alone(None, 8, factor)
    train_alone(tmp_path, 5, factor)
    assert train_alone(tmp_path, 8, factor) == (3, whole)


def test_an_earlier_checkpoint_with_floats_of_numpy_loads(tmp_path):
    train_alone(tmp_path, 3, np.cos)
    saved = torch.load(tmp_path / "node0-3.pt")  # new ones need nothing else
    del saved["generators"]
    (group,) = saved["optimizer"]["param_groups"]
    group["lr"] = np.float64(group["lr"])
    torch.save(saved, tmp_path / "node0-3.pt")
    allowed = set(torch.serialization.get_safe_globals())
    assert train_alone(tmp_path, 3, np.cos)[0] == 3
    assert set(torch.serialization.get_safe_globals()) == allowed


@pytest.mark.parametrize("value", [SimpleNamespace(), np.array([None])])
def test_other_objects_are_refused_at_the_first_checkpoint_and_never_loaded(value, tmp_path):
    table = Table()
    table.other = value
    with pytest.raises(tb.UserError, match=r"a restart could not load .*node0-3\.pt"):
        train_alone(tmp_path, 4, table)
    with pytest.raises(tb.UserError, match="cannot be loaded"):
        train_alone(tmp_path, 4, table)


# The runs of `launch`

RUN = {"algorithm": "dsgd", "nodes": 4, "lr": 0.02, "rounds": 70, "eval_every": 16}
RUN["problem"] = {"name": "quadratic", "dim": 6}
DIGITS = {"name": "classification", "model": "logistic", "data": "digits", "batches": "shuffle"}
TWO = TOKENS | {"active": 2}
VARIANTS = [
    TWO | {"optimizer": "adamw"},
    TWO | {"byzantine": {"share": 0.3}, "noise": 0.1},
    {"problem": DIGITS, "message_loss": 0.2, "away": {"share": 0.2, "spell": 3}},
    {"stop": {"metric": "objective_gap", "value": 1e-9, "window": 3, "every": 4}},
    *(
        (TWO if entry.component.partial_participation else {}) | {"algorithm": entry.name}
        for entry in tb.ALGORITHMS
        if not entry.component.asynchronous
    ),
]


@pytest.fixture
def launch(together, tmp_path, monkeypatch):
    """Execute a run; return the first round that it reports, and its curves and traffic."""
    monkeypatch.setattr(checkpoint, "EVERY", 0)

    def launch(settings, dies_after=None, size=2, checkpoints=tmp_path, **options):
        rounds = []

        def on_tick(tick):
            rounds.append(tick.round)
            if dies_after and tick.round > dies_after:
                raise KilledError

        spec = tb.RunSpec(**RUN | settings)
        options |= {"on_tick": on_tick, "checkpoints": checkpoints}
        result = together(lambda wire: execute(spec, wire, **options), size)[0]
        curves = repr(result.outcomes[0][1].curves)  # so that NaN equals NaN
        return rounds[0], (curves, result.network.bytes_sent)

    return launch


@pytest.mark.parametrize(
    ("settings", "form"),
    [
        (TOKENS | {"momentum": 0.5}, "fused"),
        *((each, "simple") for each in VARIANTS),
    ],
)
def test_a_launched_run_resumes_to_the_bit(launch, settings, form):
    _, whole = launch(settings, checkpoints=None, form=form)
    for dies_after in (16, 21, 64):  # at an evaluation, between two, and at the end of a block
        with pytest.raises(KilledError):
            launch(settings, dies_after, form=form)
    assert launch(settings, form=form) == (64, whole)


@pytest.mark.parametrize("form", ["simple", "fused"])
def test_a_launch_without_a_form_resumes_in_that_of_its_checkpoint(launch, form):
    _, whole = launch(TWO, checkpoints=None, form=form)
    assert (whole == launch(TWO, checkpoints=None, form=None)[1]) == (form == "fused")
    with pytest.raises(KilledError):
        launch(TWO, 21, form=form)
    assert launch(TWO, form=None) == (21, whole)


@pytest.mark.parametrize("form", ["simple", "fused"])
def test_a_node_without_a_form_resumes_in_that_of_its_checkpoint(train, form):
    train(4, form=form, **TWO)
    train(6, **TWO)
    with pytest.raises(tb.UserError, match="other settings"):
        train(9, form={"simple": "fused", "fused": "simple"}[form], **TWO)
    assert train(9, form=form, **TWO)[0] == 6


@pytest.mark.parametrize(
    ("settings", "is_fused"),
    [
        ({}, True),
        ({"form": "simple"}, False),
        ({"noise": 0.1}, False),
        ({"byzantine": {"share": 0.3}}, False),
        ({"mixing": "median"}, False),
    ],
)
def test_a_node_is_fused_where_the_run_supports_it(settings, is_fused, together):
    def one(wire):
        module = torch.nn.Linear(1, 1)
        node = tb.Node(module, lr=0.1, wire=wire, **TOKENS | {"active": 3}, **settings)
        node.step(lambda: module.weight.sum())
        node.close()
        return node._nodes.fused

    assert together(one, 4) == [is_fused] * 4


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"size": 1}, "made on 2 real processes, not on 1 real process"),
        ({"form": "fused"}, "not on 2 real processes with --form fused"),
    ],
)
def test_another_launch_says_what_differs_and_leaves_the_checkpoint(launch, change, named):
    settings = TWO | {"rounds": 8}
    with pytest.raises(KilledError):
        launch(settings, 5)
    notes = []
    assert launch(settings, note=notes.append, **change)[0] == 0
    assert named in notes[0]
    assert launch(settings)[0] == 5


@pytest.mark.parametrize("seconds_per_round", [0.1, 7.0, 100.0])
def test_a_launch_saves_by_the_clock(seconds_per_round, launch, monkeypatch):
    now = 0.0
    saved_at = [0.0]
    poll = polls.LeadingPolls.poll

    def poll_later(self):
        nonlocal now
        now = self.next_round * seconds_per_round
        return poll(self)

    def save(self, _):
        saved_at.append(now)
        self.postpone()

    for module in (checkpoint, polls):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(polls.LeadingPolls, "poll", poll_later)
    monkeypatch.setattr(checkpoint.Checkpoint, "save", save)
    monkeypatch.setattr(checkpoint, "EVERY", 10.0)
    rounds = 250 if seconds_per_round < 1 else 8
    launch({"rounds": rounds, "eval_every": rounds})
    # the first round is not timed yet
    gaps = np.diff(saved_at[seconds_per_round > 10 :])
    assert len(gaps) >= 2
    assert 10 - 1e-6 <= gaps.min() <= gaps.max() <= 10 + max(1, seconds_per_round) + 1e-6


@pytest.mark.parametrize("signalled", [0, 1])
def test_sigterm_in_any_process_saves_the_run_and_ends_all(
    signalled, launch, tmp_path, monkeypatch
):
    settings = TWO | {"rounds": 30, "eval_every": 30}
    _, whole = launch(settings, checkpoints=None)
    monkeypatch.setattr(checkpoint, "EVERY", 1e9)
    hold = sigterm.hold
    post, notes = Mailboxes(2, patience=300), []

    def take_part(rank):
        spec = tb.RunSpec(**RUN | settings)
        with pytest.raises(KeyboardInterrupt), sigterm.holdable():
            execute(spec, post.wire(rank), checkpoints=tmp_path, note=notes.append)

    def hold_and_signal():
        hold()
        if threading.current_thread() is threading.main_thread():
            signal.raise_signal(signal.SIGTERM)

    with monkeypatch.context() as patch, stoppable(), ThreadPoolExecutor(1) as pool:
        patch.setattr(sigterm, "hold", hold_and_signal)
        other = pool.submit(take_part, 1 - signalled)
        take_part(signalled)  # only the main thread gets signals
        other.result()
    began, resumed = launch(settings)
    assert notes == [f"process {signalled} has got SIGTERM: all stop after round {began}"]
    assert 0 < began <= 4
    assert resumed == whole


def test_the_record_has_all_bytes_that_cross_the_wire(together, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "EVERY", 0)
    sizes = []

    def count(_source, _to, size, now):
        sizes.append(size)
        return now

    spec = tb.RunSpec(**RUN | {"rounds": 4, "eval_every": 2})
    network = together(lambda w: execute(spec, w, checkpoints=tmp_path), 3, delay=count)[0].network
    assert network.bytes_sent < network.total_bytes == sum(sizes)
    assert network.total_seconds > 0


@pytest.mark.filterwarnings("ignore:teleport_bench. (real nodes may end|runs of .* start over)")
@pytest.mark.parametrize(("decay", "began"), [(1.0, 19), (0.9, 0)])
def test_a_users_step_resumes_unless_it_changes_a_variable(launch, decay, began):
    @tb.ALGORITHMS.register("quiet")
    class Quiet(tb.Algorithm):
        label = "Quiet"

        def start(self, x, momentum):
            self.share = 0.5
            return {"x": x}

        def step(self, state, r):
            self.share *= decay
            senders = r.uniform(1)[:, 0] < self.share
            r.log("sending", senders.float())
            y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
            return {"x": r.mix(y, senders=senders)}

    settings = {"algorithm": "quiet", "rounds": 24}
    _, whole = launch(settings, checkpoints=None)
    with pytest.raises(KilledError):
        launch(settings, 19)
    assert launch(settings) == (began, whole)
