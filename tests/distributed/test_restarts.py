"""Real nodes that are killed, or lose their disks, keep what they have saved."""

import contextlib
import itertools
import re
import shutil
import warnings

import pytest
import torch
from killed import KilledError

import teleport_bench as tb
from teleport_bench.distributed import node_checkpoints
from teleport_bench.distributed.runs import execute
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


@pytest.mark.extended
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
        *(pytest.param(each, "simple", marks=pytest.mark.extended) for each in VARIANTS),
    ],
)
def test_a_launched_run_resumes_to_the_bit(launch, settings, form):
    _, whole = launch(settings, checkpoints=None, form=form)
    for dies_after in (16, 64):  # within a block of rounds, and at its end
        with pytest.raises(KilledError):
            launch(settings, dies_after, form=form)
    assert launch(settings, form=form) == (64, whole)


def test_other_processes_say_that_they_start_again(launch):
    with pytest.raises(KilledError):
        launch({"rounds": 20}, 16)
    notes = []
    assert launch({"rounds": 20}, size=1, note=notes.append)[0] == 0
    assert "start again" in notes[0]


@pytest.mark.extended
@pytest.mark.usefixtures("restored")
@pytest.mark.filterwarnings("ignore:teleport_bench. (real nodes may end|runs of .* start over)")
@pytest.mark.parametrize(("decay", "began"), [(1.0, 16), (0.9, 0)])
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
        launch(settings, 16)
    assert launch(settings) == (began, whole)
