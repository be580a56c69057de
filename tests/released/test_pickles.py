"""Objects that a release pickled work like those that are made today.

If a new attribute fails these tests, see teleport_bench/core/pickles.py.
"""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from pinned_pickles import FILE, public_objects, stored_pickles
from pinned_results import STORED
from pydantic import Field
from systems import needs_posix

import teleport_bench as tb
from teleport_bench.core.strict_model import StrictModel

pytestmark = [needs_posix, pytest.mark.usefixtures("undrawn")]  # the pickles have a PosixPath


def curves_of(spec: tb.RunSpec) -> Any:
    return tb.run(spec, "cpu").curves


def of_results(results: Any) -> Any:
    frames = [frame.to_csv() for frame in (results.runs, results.tuning, results.curves)]
    return repr(results), frames, results.table("gap").to_frame().to_csv()


def of_suite(suite: tb.Suite) -> Any:
    runs = [(run.label, run.spec.id, run.trial) for run in suite.all_runs()]
    results = tb.run_suite(suite, "out", device="cpu", progress=False, rerun=True)
    return repr(suite), runs, suite.notes(), results.table("gap").to_frame().to_csv()


USES: dict[str, Callable[[Any], Any]] = {
    "spec": lambda spec: (spec, repr(spec), spec.id, spec.varied(lr=1).id, curves_of(spec)),
    "run": lambda run: (run.spec.id, run.holders(0).tolist(), run.algorithm.label),
    "record": lambda record: (
        repr(record),
        tb.to_frame([record])[["id", "method", "rounds", "gradients"]].to_csv(),
        record.made.model_dump().keys(),
        record.state_dict().keys(),
    ),
    "network": lambda network: (network, network.model_dump()),
    "costs": lambda costs: (costs.time.tolist(), costs.busiest_bytes.tolist()),
    "suite": of_suite,
    "results": of_results,
    "used results": lambda results: (of_results(results), results.suite.planned()[0].spec),
    "table": lambda table: table.to_frame().to_csv(),
    "topology": lambda topology: (repr(topology), topology.mixing(1).weights.tolist()),
    "random topology": lambda topology: topology.mixing(1).indices.tolist(),
    "compressor": lambda compressor: compressor.size(100),
}


@pytest.fixture(
    scope="module", params=sorted(STORED.glob(f"*/{FILE}")), ids=lambda p: p.parent.name
)
def objects(request: pytest.FixtureRequest) -> tuple[dict[str, bytes], dict[str, Any]]:
    """A release's pickles, and the same objects as they are made today."""
    return stored_pickles(request.param.parent), public_objects(request.param.parent)


def missing_attributes(today: Any, loaded: Any, seen: set[int]) -> Iterator[str]:
    """Walk through two objects, and yield the attributes that only today's has."""
    if id(today) in seen:
        return
    seen.add(id(today))
    if type(today).__module__.startswith("teleport_") and type(today) is type(loaded):
        for name, value in getattr(today, "__dict__", {}).items():
            if hasattr(loaded, name):
                yield from missing_attributes(value, getattr(loaded, name), seen)
            else:
                yield f"{type(today).__name__}.{name}"
    if isinstance(today, dict) and isinstance(loaded, dict):
        for key in today.keys() & loaded.keys():
            yield from missing_attributes(today[key], loaded[key], seen)
    elif isinstance(today, list | tuple) and isinstance(loaded, list | tuple):
        for pair in zip(today, loaded, strict=False):
            yield from missing_attributes(*pair, seen)


@pytest.mark.parametrize("name", USES)
def test_a_pickle_of_a_release_is_complete_and_works(
    name: str, objects: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    pickles, today = objects
    loaded = pickle.loads(pickles[name])
    assert set(missing_attributes(today[name], loaded, set())) == set()
    assert USES[name](loaded) == USES[name](today[name])


def test_a_copy_of_a_suite_has_the_same_plan() -> None:
    suite = tb.load_results(STORED / "a7cd79ad" / "short").suite
    assert copy.copy(suite).plan is suite.plan
    assert vars(pickle.loads(pickle.dumps(suite))).keys() == vars(suite).keys()


def test_any_new_setting_gets_its_validated_default() -> None:
    class Earlier(StrictModel):
        loss: float

    class Later(StrictModel):
        earlier_names = {"loss": "message_loss"}
        message_loss: float
        schedule: tb.SCHEDULES.field() = "cosine"
        sizes: list[int] = Field(default_factory=list)

    loaded = Later.__new__(Later)
    loaded.__setstate__(Earlier(loss=0.5).__getstate__())
    assert loaded.model_dump() == Later(message_loss=0.5).model_dump()


def test_a_users_module_is_found_where_87ffead4_pickled_it() -> None:
    data = torch.ones(40, 2), torch.ones(40, 1)
    problem = tb.from_module(torch.nn.Linear(2, 1), data, data, loss="mse", batch_size=2)
    pickled = pickle.dumps(problem, protocol=0)  # which has names as lines of text
    earlier = pickled.replace(b"core.references\n_arrived", b"core.objects\n_arrived")
    assert earlier != pickled
    assert pickle.loads(earlier) == problem


@pytest.mark.parametrize("suite", ["epochs", "equal", "tuned"])
def test_results_keep_the_rounds_that_their_epochs_had(suite):
    """These suites have `client_sampling`, whose epochs 0.3.0 counts differently."""
    results = pickle.loads(stored_pickles(STORED / "a7cd79ad", "epochs.pickle.xz")[suite])
    assert results.runs["status"].tolist() == ["finished"] * 2
    assert {*results.runs.index, *results.tuning.index} == set(results.records)


def test_a_suite_keeps_its_rounds_if_an_account_is_corrected(monkeypatch):
    run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": "40 gradients"}
    source = {"title": "Budget", "run": run, "method": [{"algorithm": "dsgd"}]}
    suite = tb.Suite.from_source("budget", source)
    (length,) = suite.plan.lengths.values()
    length[0] = 7  # by another account; today's pays for 10
    pickled = pickle.dumps(suite)
    monkeypatch.setattr("teleport_bench.suite.suite.package_version", lambda: "later")
    assert pickle.loads(pickled).planned()[0].spec.rounds == 7


@pytest.mark.parametrize("name", ["suite", "used results"])
def test_an_earlier_plan_serves_if_the_suite_cannot_be_planned_again(name, objects, monkeypatch):
    def refuse(_):
        raise tb.UserError("its plugin is missing")

    def ids_of(loaded):
        return [*loaded.runs.index] if name != "suite" else [r.id for r in loaded.all_runs()]

    pickles, today = objects
    monkeypatch.setattr("teleport_bench.suite.suite.plan_again", refuse)
    assert ids_of(pickle.loads(pickles[name])) == ids_of(today[name])
