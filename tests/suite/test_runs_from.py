"""A suite with `runs_from` takes methods from the other suite, on its own data."""

import pytest

import teleport_bench as tb

ON_DIGITS = """
title = "The README's comparison on other data"
runs_from = "versus/trained"
[grid]
"*" = [{ problem.data = "digits", problem.model = "logistic", rounds = 110 }]
topology = ["base-2"]
nodes = [16]
seed = [0]
"""


def test_no_method_keeps_a_value_that_the_grid_lacks(write):
    runs = tb.Suite.load(str(write(ON_DIGITS))).all_runs()
    assert {run.spec.problem["data"]["name"] for run in runs} == {"digits"}
    assert "exponential" not in {run.spec.topology["name"] for run in runs}
    assert {run.spec.nodes for run in runs} == {16}
    assert {"D-SGD", "TELEPORTATION, k=16", "All-reduce SGD"} <= {run.label for run in runs}


def test_a_method_keeps_its_own_points_on_the_data_of_the_grid(write):
    text = ON_DIGITS.replace('"digits", problem.model = "logistic"', '"mnist"')
    suite = tb.Suite.load(str(write(text + '[[method]]\nlabel = "D-SGD, timed"')))
    (method,) = suite.source["method"]
    assert method["grid"]["*"] == [{"problem": {"data": "mnist"}, "rounds": "200 s"}]


@pytest.mark.parametrize(
    ("label", "remedy"), [("DSGD", "Known: .*D-SGD"), ("D-SGD, timed", "remove it")]
)
def test_a_label_that_stands_for_no_run_is_refused_at_its_line(write, label, remedy):
    with pytest.raises(tb.UserError, match=f"line 10: .*{remedy}"):
        tb.Suite.load(str(write(ON_DIGITS + f'[[method]]\nlabel = "{label}"')))


def test_a_dry_run_and_a_run_agree_on_data_that_only_finished_runs_need(run, tmp_path):
    rows = "".join(f"{i},{i % 2}\n" for i in range(40))
    data = {name: f'{{ name = "table", source = "{name}.csv", target = "y" }}' for name in "ab"}
    for name in data:
        (tmp_path / f"{name}.csv").write_text(f"x,y\n{rows}")
    path = tmp_path / "two.toml"
    text = """
        title = "Two tables"
        method = [{ algorithm = "dsgd", nodes = 2, rounds = 2, lr = 0.1 }]
        run.problem = { name = "classification", model = "logistic" }
        grid."problem.data" = [%s]
    """
    path.write_text(text % data["a"])
    assert run(path).code == 0
    path.write_text(text % ", ".join(data.values()))
    (tmp_path / "a.csv").unlink()
    assert run(path, "--dry-run").code == run(path).code == 2
