"""`tb.run_suite` takes the keys of a suite file as a dict."""

import copy
import tomllib

import pytest
import torch

import teleport_bench as tb

pytestmark = pytest.mark.usefixtures("undrawn")

FILE = """title = "Two"
run = { nodes = 3, rounds = 4, lr = 0.1, problem = { name = "quadratic", dim = 2 } }
method = [{ algorithm = "dsgd", topology = { name = "graph", edges = "edges.csv" } }]
small = { run = { rounds = 2 } }
"""


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "two.toml").write_text(FILE)
    (tmp_path / "edges.csv").write_text("0,1\n1,2\n")


def run(suite, out="results", **options):
    return tb.run_suite(suite, out, device="cpu", compile="off", progress=False, **options)


@pytest.mark.parametrize("scale", ["full", "small"])
def test_a_dict_gives_the_results_of_its_file(scale):
    keys = tomllib.loads(FILE) | {"name": "two"}
    before = copy.deepcopy(keys)
    of_dict, of_file = run(keys, scale=scale), run("two.toml", "other", scale=scale)
    assert keys == before
    assert of_dict.suite.name == of_file.suite.name
    assert of_dict.suite.source == of_file.suite.source
    assert of_dict.runs["objective_gap"].equals(of_file.runs["objective_gap"])


def test_a_dict_may_have_a_module_and_needs_no_name():
    data = torch.ones(12, 2), torch.ones(12, 1)
    keys = tomllib.loads(FILE)
    keys["run"]["problem"] = tb.from_module(
        torch.nn.Linear(2, 1), data, data, loss="mse", batch_size=2
    )
    assert run(keys).runs["status"].tolist() == ["finished"]
    assert len(tb.load_results("results/suite").runs) == 1


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"name": "../two"}, "without slashes"),
        ({"name": 2}, "choose a string"),
        ({"name": ".."}, "cannot be a file name"),
        ({"methods": []}, "unknown key 'methods'"),
        ({"table": [{"name": "t", "values": ["objective_gpa"]}]}, "objective_gap"),
    ],
)
def test_mistakes_are_refused_before_anything_is_written(change, message, tmp_path):
    with pytest.raises(tb.UserError, match=message):
        run(tomllib.loads(FILE) | change)
    assert not (tmp_path / "results").exists()
