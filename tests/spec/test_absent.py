"""Settings that ids leave out: readers fill them in, and their defaults can change."""

from typing import Annotated

import pytest

import teleport_bench as tb
from teleport_bench.conditions.network import Network
from teleport_bench.core.absent import Absent, absent_values
from teleport_bench.spec.settings import Settings
from teleport_bench.suite.settings import settings_of, value_of

RUN = {"algorithm": "dsgd", "nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 4}


def release(number):
    """Register a schedule as it is before an option is added, after that, and after its default
    has changed."""
    if number == 1:

        def flat(_rounds):
            return lambda _: 1.0
    else:

        def flat(_rounds, *, factor: Annotated[float, Absent(1.0)] = 1.0 if number == 2 else 0.5):
            return lambda _: factor

    tb.SCHEDULES.register("flat")(flat)


def test_an_added_option_and_a_new_default_change_no_stored_run():
    release(1)
    first = tb.run(tb.RunSpec(**RUN, schedule="flat"), "cpu")
    release(2)
    assert tb.RunSpec(**RUN, schedule="flat").id == first.id
    release(3)
    assert tb.RunSpec(**RUN, schedule="flat").id != first.id
    written_out = tb.RunSpec(**RUN, schedule={"name": "flat", "factor": 1.0})
    stored = tb.Record.model_validate_json(first.to_line())
    for spec in (written_out, tb.RunSpec(**written_out.model_dump()), tb.RunSpec(**stored.spec)):
        assert spec.id == first.id
        assert tb.run(spec, "cpu").curves == first.curves
    assert eval(repr(written_out), vars(tb)) == written_out


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("algorithm.gossip_momentum", False),
        ("algorithm.local_steps", 1),
        ("problem.data.validation", 0.2),
        ("byzantine.share", 0.0),
        ("mixing", "average"),
        ("clip", 0.0),
        ("problem.data", "digits"),  # the name of a component shows no absent value
        ("algorithm", "teleportation (holders uniform)"),
    ],
)
def test_reports_read_the_values_that_ids_leave_out(key, value):
    problem = {"name": "classification", "model": "logistic", "data": "digits"}
    spec = tb.RunSpec(**RUN | {"algorithm": "teleportation", "active": 2, "problem": problem})
    assert value_of(settings_of(spec), key) == value


def test_a_dump_of_settings_gives_the_same_settings():
    assert all(mark.is_default for mark in absent_values(Settings))  # or it would drop that value
    for network in (Network(), Network(form="simple", all_reduce="ring")):
        assert Network(**network.model_dump()) == network
