"""One driver follows any strategy."""

import pytest

import teleport_bench as tb
from teleport_bench.search.box import draw
from teleport_bench.search.races import Race, Trial, by_preference
from teleport_bench.search.strategies import STRATEGIES
from teleport_bench.search.strategy import Strategy


class Halving(Strategy):
    """All trials run on one seed, and the better half on all."""

    n_heats = 2

    def first_race(self):
        return Race(draw(self.space, range(self.tune.trials)), self.tune.seeds[:1])

    def races(self, _):
        (ranking,) = yield [self.first_race()]
        yield [Race(ranking[: self.tune.trials // 2], self.tune.seeds)]


@pytest.mark.usefixtures("undrawn")
def test_a_new_strategy_only_needs_its_races_and_its_entry(monkeypatch, tmp_path):
    monkeypatch.setitem(STRATEGIES, "box", Halving)
    source = {"title": "Halving", "method": [{"algorithm": "dsgd"}]}
    source["run"] = {"nodes": 4, "rounds": 10, "problem": {"name": "quadratic", "dim": 3}}
    source["tune"] = {
        "strategy": "box",
        "trials": 8,
        "seeds": [100, 101],
        "metric": "objective_gap",
    }
    source["tune"]["lr"] = {"low": 0.01, "high": 1.0, "log": True}
    results = tb.run_suite(source, tmp_path, compile="off", progress=False)
    gaps = results.tuning.pivot_table("objective_gap", "lr", "seed")
    assert gaps.count().tolist() == [8, 4]
    assert set(gaps.dropna().index) == set(gaps[100].nsmallest(4).index)
    assert results.runs["lr"].tolist() == [gaps.dropna().mean(axis=1).idxmin()]
    assert "The best of 8 trials" in results.table("tuned-settings").markdown()


def test_ties_go_to_fewer_nodes_the_smaller_step_size_and_the_value_that_came_first():
    ring, base = "ring", {"name": "base", "degree": 1}
    given = [(4, 0.1, ring), (2, 0.2, base), (2, 0.2, ring), (2, 0.1, base), (2, 0.2, base)]
    trials = [Trial(active=k, lr=lr, topology=graph) for k, lr, graph in given]
    assert by_preference(trials) == [trials[i] for i in (3, 2, 1, 0)]
