"""Which stored searches for k are outdated."""

import pytest
from earlier_rules import with_rules

import teleport_bench as tb
from teleport_bench.analysis.outdated import outdated_runs

SUITE = """
title = "A search"
run = { nodes = 9, rounds = 3, problem = "quadratic" }
tune = { lr = [0.1], seeds = [100], metric = "objective_gap" }

[[method]]
algorithm = "teleportation"
active = "search"
topology = %s
"""


@pytest.mark.parametrize(
    ("topology", "is_outdated"),
    [('"ring"', True), ('{ name = "random_regular", degree = 3 }', False)],  # none on 9 nodes
)
def test_only_a_search_with_other_candidates_than_today(topology, is_outdated, tmp_path):
    (tmp_path / "s.toml").write_text(SUITE % topology)
    earlier = with_rules(tb.Suite.load(str(tmp_path / "s.toml")), candidates="powers_of_two")
    records = {run.spec.id: tb.run(run.spec, "cpu") for run in earlier.tuning}
    assert (outdated_runs(earlier, records) is not None) == is_outdated
