"""A matrix of latencies is written once for many trials, and is still checked entry by entry."""

import math

import pytest

import teleport_bench as tb


def source_with(latencies):
    return {
        "title": "Latencies",
        "method": [{"algorithm": "dsgd"}],
        "network": {"latencies": latencies, "latencies_unit": "s", "compute": "10 ms"},
        "run": {"nodes": len(latencies), "rounds": "1 s", "problem": "quadratic"},
    }


def matrix(latency):
    return [[latency * (i != j) for j in range(4)] for i in range(4)]


def test_more_trials_do_not_serialise_the_network_more_often(monkeypatch):
    dump = tb.Network.model_dump_json
    dumps = []
    monkeypatch.setattr(tb.Network, "model_dump_json", lambda self: dumps.append(1) or dump(self))

    def count_dumps(n_values):
        tune = {
            "lr": [0.1],
            "accumulate": [*range(1, 1 + n_values)],
            "seeds": [100],
            "metric": "objective_gap",
        }
        dumps.clear()
        tb.Suite.from_source("latencies", source_with(matrix(0.05)) | {"tune": tune})
        return len(dumps)

    assert 0 < count_dumps(12) <= count_dumps(2)


def test_a_budget_follows_an_edited_matrix():
    spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=1)
    network = tb.Network(latencies=matrix(0.125), latencies_unit="s", compute=0.125)
    assert tb.with_budget(spec, network, "10 s").rounds == 40
    network.latencies[:] = matrix(0.375)
    assert tb.with_budget(spec, network, "10 s").rounds == 20


@pytest.mark.parametrize("entry", [math.nan, math.inf, 10**400])
def test_a_bad_entry_is_refused_with_its_place(entry):
    latencies = matrix(0.05)
    latencies[2][1] = entry
    with pytest.raises(tb.UserError, match=r"latencies\W+2\W+1\W*: expected a"):
        tb.Suite.from_source("latencies", source_with(latencies))
