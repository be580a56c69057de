"""A user's component or metric may have the name of a built-in one."""

from __future__ import annotations

import contextlib
import inspect
import sys
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import teleport_bench as tb
from teleport_bench.core import plugins, registry
from teleport_bench.distributed.threads import Mailboxes
from teleport_bench.execution.work_units import Setup
from teleport_bench.record import Store
from teleport_bench.record.own_components import namesakes_in

PLUGIN = '''
import teleport_bench as tb

@tb.ALGORITHMS.register("extra")
class Mine(tb.Algorithm):
    """D-SGD under another name."""

    label = "Mine"

    def step(self, state, r):
        return state | {"x": r.sgd_mix(state["x"], r.gradient(state["x"]), None)}
'''
SUITE = """title = "Namesakes"
run = { nodes = 4, rounds = 5, lr = 0.1, problem = { name = "quadratic", dim = 3 } }
grid = { seed = [0, 1] }
method = [{ algorithm = "extra" }, { algorithm = "dsgd" }]
table = [{ name = "gap", values = ["objective_gap"] }]
"""
BASE = {"nodes": 4, "rounds": 5, "lr": 0.1, "problem": {"name": "quadratic", "dim": 3}}
DIGITS = {"model": "logistic", "data": "digits"}

pytestmark = pytest.mark.filterwarnings(
    "ignore:teleport_bench. your .* takes the place of the built-in"
)


@pytest.fixture(autouse=True)
def _plugin_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(PLUGIN)


@contextlib.contextmanager
def plugin() -> Iterator[None]:
    before = tb.ALGORITHMS.entries()
    tb.load_plugin("mine.py")
    yield
    tb.ALGORITHMS.restore(before)
    del plugins.LOADED["mine.py"], sys.modules["plugin mine.py"]


def run(algorithm: object = "dsgd", **settings: Any) -> tb.Record:
    record = tb.run(tb.RunSpec(algorithm=algorithm, **BASE | settings), "cpu")
    assert record.status == "finished", record.error
    return record


def broken(*_: object) -> None:
    raise AssertionError("a built-in component has used the user's")


@pytest.mark.parametrize("kind", registry.KINDS, ids=lambda kind: kind.kind)
def test_every_name_can_be_taken_once_unless_it_is_reserved(kind: registry.Registry[Any]) -> None:
    for built_in in list(kind):
        name = built_in.name
        if name in ("sgd", "average"):
            with pytest.raises(tb.UserError, match=f"'{name}' is reserved"):
                kind.register(name)(broken)
            continue
        with pytest.warns(RuntimeWarning, match=f"your {kind.kind} '{name}' takes the place"):
            kind.register(name)(broken)
        with warnings.catch_warnings(action="error"):  # a notebook's cell, for the second time
            kind.register(name)(broken)
        assert kind.resolve(name) == {"name": name}
        assert kind[name].component is broken
        assert kind.entry_of({"name": name, "built_in": True}) is built_in
        with pytest.raises(tb.UserError, match="registered twice"):
            kind.register(name)(inspect.getdoc)


def test_the_users_component_has_the_name_and_the_id_and_the_built_in_one_can_be_chosen() -> None:
    ours = run("extra")
    with plugin():
        theirs, chosen = run("extra"), run({"name": "extra", "built_in": True})
    assert theirs.curves == run("dsgd").curves != ours.curves == chosen.curves
    assert theirs.id == ours.id != chosen.id
    assert theirs.made.code["own"] == ["algorithm 'extra'"]
    assert namesakes_in(chosen) == []
    assert tb.RunSpec.model_validate(chosen.spec).id == chosen.id


def test_built_in_components_keep_using_built_in_ones() -> None:
    def curves() -> list[Any]:
        algorithms = ("dsgd", "allreduce", "choco_sgd", "dcd", "gossip_pga", "noloco", "scaffold")
        records = [run(algorithm) for algorithm in algorithms]
        records += [run(problem=DIGITS | {"name": n}) for n in ("classification", "supervised")]
        for record in records:  # as workers and reports read them
            assert tb.RunSpec.model_validate(record.spec).id == record.id
            assert namesakes_in(record) == []
        return [record.curves for record in records]

    before = curves()
    for kind in (tb.TOPOLOGIES, tb.COMPRESSORS, tb.SCHEDULES, tb.PARTITIONS, tb.LOSSES):
        for name in kind.names():
            kind.register(name)(broken)
    tb.metric(better="higher", name="accuracy")(broken)
    assert curves() == before


def test_cpp_does_not_compute_a_users_loss_or_metric_by_its_name() -> None:
    problem = DIGITS | {"name": "supervised", "metrics": ["loss", "accuracy"]}
    ours = run(problem=problem)
    with pytest.warns(RuntimeWarning, match="your metric 'accuracy' takes the place"):

        @tb.metric(better="higher", unit="%")
        def accuracy(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
            return 100 * (outputs.argmax(1) == targets).float().mean()

    theirs = run(problem=problem)
    assert theirs.final("test_accuracy") == pytest.approx(100 * ours.final("test_accuracy"))
    assert run(problem=problem | {"metrics": ["accuracy"]}).final("test_accuracy") > 1
    assert namesakes_in(ours) == ["the metric 'accuracy' was the built-in one, not yours"]

    @tb.LOSSES.register("cross_entropy")
    def doubled(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return 2 * torch.nn.functional.cross_entropy(outputs, targets)

    slower = run(problem=DIGITS | {"name": "supervised", "loss": "cross_entropy"}, lr=0.05)
    assert slower.final("train_loss") == pytest.approx(2 * ours.final("train_loss"), rel=1e-4)


def test_a_users_problem_does_not_get_the_checks_of_its_namesake() -> None:
    quadratic = tb.PROBLEMS["quadratic"].component
    tb.PROBLEMS.register("consensus")(lambda: quadratic(dim=3))
    assert run(problem="consensus", weight_decay=0.1).curves == run(weight_decay=0.1).curves


@pytest.mark.parametrize("first", ["theirs", "ours"])
def test_a_folder_with_the_runs_of_the_other_one_is_refused_marked_and_updated(
    first: str, bench: Callable[..., Any], capsys: pytest.CaptureFixture[str]
) -> None:
    Path("s.toml").write_text(SUITE)
    command = ("run", "s.toml", "--out", "out", "--device", "cpu")
    expected = run("extra" if first == "theirs" else "dsgd").curves
    then, now = (plugin, contextlib.nullcontext)[:: 1 if first == "theirs" else -1]
    with then():
        assert bench(*command).code == 0
        assert " 0 of them new" in "".join(bench(*command)[1:])
    with now():
        refused = bench(*command)
        assert refused.code == 2
        assert "of the same name: the algorithm 'extra' was" in refused.err
        assert bench(*command, "--accept-outdated").code == 2
        with pytest.warns(RuntimeWarning, match=r"suite\.json was run with"):
            tb.load_results("out/s")
        assert "of the same name: the algorithm 'extra' was" in capsys.readouterr().err
        assert " 2 of them new" in "".join(bench(*command, "--update")[1:])
        assert Store(Path("out/s")).read()[run("extra").id].curves == expected
        assert " 0 of them new" in "".join(bench(*command)[1:])


def test_earlier_records_are_told_apart_by_their_plugins() -> None:
    with plugin():
        record = run("extra")
        del record.made.code["own"]
        assert namesakes_in(record) == []
    assert "a plugin that is not loaded" in namesakes_in(record)[0]
    record.made.code["plugins"] = {"algorithm 'extra'": "a digest"}  # registered by a script
    assert namesakes_in(record) == ["the algorithm 'extra' was a user's own, not the built-in one"]


def test_a_worker_does_not_run_the_built_in_one_instead() -> None:
    setup = Setup(replaced=frozenset(["algorithm 'extra'"]))
    with pytest.raises(tb.UserError, match="a worker lacks your algorithm 'extra'"):
        setup.apply()
    with plugin():
        setup.apply()


def test_workers_run_the_users_component(bench: Callable[..., Any]) -> None:
    Path("s.toml").write_text(SUITE)
    options = ("--plugin", "mine.py", "--executor", "processes:2", "--device", "cpu")
    assert bench("run", "s.toml", "--out", "out", *options).code == 0
    assert Store(Path("out/s")).read()[run("extra").id].curves == run("dsgd").curves


def test_a_node_refuses_the_checkpoint_of_the_other_one() -> None:
    def train() -> None:
        module = torch.nn.Linear(1, 1)
        wire = Mailboxes(1).wire(0)
        node = tb.Node(module, algorithm="extra", lr=0.1, wire=wire, checkpoints="saved", every=1)
        node.step(module.weight.sum)

    train()
    with plugin(), pytest.raises(tb.UserError, match="belongs to another algorithm"):
        train()
