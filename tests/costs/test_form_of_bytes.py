"""Tables and budgets count the bytes of the teleport that runs, also for earlier records."""

import pytest

import teleport_bench as tb
from teleport_bench.analysis.recount import counted_like
from teleport_bench.record.corrections import ONE_HOP_SINCE
from teleport_bench.report.results import Results

RUN = {"nodes": 8, "active": 4, "problem": "quadratic", "lr": 0.05, "rounds": 40}
METHODS = [{"algorithm": "teleportation"}, {"algorithm": "sampled_aggregator"}]
FORMS = ("fused", "simple")


def suite_of(form, **run):
    source = {"title": "T", "run": RUN | run, "method": METHODS, "network": {"form": form}}
    return tb.Suite.from_source("t", source)


def sent(spec, form):
    return tb.simulate(spec, tb.Network(form=form)).total_bytes.tolist()


def as_before(record):
    """Return a record as the releases made it that counted two hops."""
    two_hops = sent(tb.RunSpec(**record.spec), "simple")
    curves = {"bytes_total": two_hops, "bytes_per_node": [each / 8 for each in two_hops]}
    made = record.made.model_copy(
        update={"code": record.made.code | {"corrections": ONE_HOP_SINCE - 1}}
    )
    return record.model_copy(update={"curves": record.curves | curves, "made": made})


@pytest.mark.parametrize("ending", ["none", "average"])
@pytest.mark.parametrize("is_earlier", [False, True])
@pytest.mark.parametrize("form", FORMS)
def test_a_report_shows_what_the_clock_of_its_network_sends(form, is_earlier, ending):
    suite = suite_of(form, ending=ending)
    records = tb.run_fleet([run.spec for run in suite.planned()])
    records = {each.id: as_before(each) if is_earlier else each for each in records}
    results = Results.of(suite, records)
    assert results.outdated is None
    for run in results.runs:
        assert run.curves["bytes_total"] == sent(run.spec, form)
        assert run.final["bytes_per_node"] == run.final["bytes_total"] / 8
        assert sent(run.spec, "fused")[-1] < sent(run.spec, "simple")[-1]


def test_a_repeated_run_is_compared_with_the_same_count():
    record = tb.run(tb.RunSpec(algorithm="teleportation", **RUN))
    assert as_before(record).curves != record.curves
    assert counted_like(as_before(record), record).curves == record.curves


@pytest.mark.parametrize("form", FORMS)
def test_a_budget_pays_for_the_form_of_its_network(form):
    for run in suite_of(form, rounds="20 kB").planned():
        longer = run.spec.varied(rounds=run.spec.rounds + 1)
        assert sent(run.spec, form)[-1] <= 8 * 20_000 < sent(longer, form)[-1]


def test_both_forms_in_one_suite_get_their_own_rounds():
    source = {"title": "T", "run": RUN | {"rounds": "20 kB"}, "method": METHODS[1:]}
    suite = tb.Suite.from_source("t", source | {"grid": {"network.form": [*FORMS]}})
    alone = [suite_of(form, rounds="20 kB").planned()[1].spec.rounds for form in FORMS]
    assert [run.spec.rounds for run in suite.planned()] == alone
    assert alone[0] > alone[1]
