"""The names "base-N" mean `base` with degree N - 1, wherever a topology can be written."""

import pytest
from pydantic import ValidationError

import teleport_bench as tb

RUN = {"nodes": 6, "problem": {"name": "quadratic", "dim": 2}, "lr": 0.1, "rounds": 3}
TUNE = {"seeds": [100], "metric": "objective_gap"}


def suite(**keys):
    source = {"title": "Graphs", "run": RUN, "method": [{"algorithm": "dsgd"}]}
    return tb.Suite.from_source("graphs", source | keys)


def ids(suite):
    return [run.spec.id for run in suite.all_runs()]


@pytest.mark.parametrize("radix", [2, 3, 5, 12])
def test_base_n_averages_groups_of_n_nodes(radix):
    graphs = tb.topology(f"base-{radix}", radix**2)
    assert graphs.period == 2
    assert graphs.mixing(0).weights.tolist() == pytest.approx([1 / radix] * radix**3)
    written = (f"base-{radix}", {"name": f"base-{radix}"}, {"name": "base", "degree": radix - 1})
    assert len({tb.RunSpec(**RUN, algorithm="dsgd", topology=each).id for each in written}) == 1


@pytest.mark.parametrize(
    "keys",
    [
        lambda graph: {"run": RUN | {"topology": graph}},
        lambda graph: {"set": {"topology": graph}},
        lambda graph: {"grid": {"topology": ["ring", graph]}},
        lambda graph: {"method": [{"algorithm": "dsgd", "topology": graph}]},
        lambda graph: {"tune": TUNE | {"topology": ["ring", graph]}},
        lambda graph: {
            "tune": TUNE | {"topology": ["ring", graph], "strategy": "box", "trials": 4}
        },
        lambda graph: {"run": RUN | {"topology": graph}, "equal": "bytes"},
    ],
)
def test_a_suite_has_the_runs_of_the_long_form(keys):
    assert ids(suite(**keys("base-3"))) == ids(suite(**keys({"name": "base", "degree": 2})))


def test_set_takes_the_name(tmp_path):
    path = tmp_path / "graphs.toml"
    path.write_text('title = "Graphs"\nmethod = [{ algorithm = "dsgd" }]')
    overrides = ["nodes=6", "problem=quadratic", "lr=0.1", "rounds=3", "topology=base-3"]
    (run,) = tb.Suite.load(str(path), overrides).planned()
    assert run.spec.topology == {"name": "base", "degree": 2}


def test_links_take_the_name():
    assert tb.Network(links="base-4") == tb.Network(links={"name": "base", "degree": 3})
    assert tb.Network(links="base-4").graph(4).period == 1


@pytest.mark.parametrize(
    ("condition", "degrees"),
    [("base-2", [1]), (["ring", "base-3"], [None, 2]), ("base (degree 2)", [2])],
)
def test_where_takes_the_name(condition, degrees):
    table = {"name": "gap", "values": ["objective_gap"], "where": {"topology": condition}}
    grid = {"topology": ["ring", "base", "base-3"]}
    filtered = suite(grid=grid, table=[table | {"pivot": "topology"}])
    (item,) = filtered.spec.table
    shown = [run for run in filtered.planned() if item.shows(run.label, run.settings)]
    assert [run.spec.topology.get("degree") for run in shown] == degrees


@pytest.mark.filterwarnings("ignore:.*links joins all 6 nodes")  # only then is Base-k static
def test_where_takes_the_name_of_links():
    table = {"name": "time", "values": ["time"], "where": {"network.links": "base-6"}}
    filtered = suite(grid={"network.links": ["ring", "base-6"]}, table=[table])
    (item,) = filtered.spec.table
    assert [item.shows(run.label, run.settings) for run in filtered.planned()] == [False, True]


@pytest.mark.parametrize(
    "name", ["base-1", "base-0", "base-x", "base-", "base-2.5", "Base-2", "base2"]
)
def test_other_names_are_refused_with_the_right_form(name):
    with pytest.raises(tb.UserError, match='at least 2, as in "base-2", and has degree N - 1'):
        suite(run=RUN | {"topology": name})


def test_the_name_takes_no_other_degree():
    with pytest.raises(tb.UserError, match="'base-2' has degree 1, got degree 2"):
        tb.topology("base-2", 9, degree=2)
    with pytest.raises(ValidationError, match="degree"):
        tb.topology("base-2", 9, degree=True)


def test_a_users_topology_keeps_such_a_name():
    tb.TOPOLOGIES.register("base-2")(lambda n_nodes: tb.topology("ring", n_nodes))
    assert tb.TOPOLOGIES.resolve("base-2") == {"name": "base-2"}
