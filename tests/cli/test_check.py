"""`teleport-bench check` passes a right plugin, and names what is wrong with others."""

import pytest

import teleport_bench as tb
from teleport_bench.cli import main

PLUGIN = """
import torch
import teleport_bench as tb

@tb.ALGORITHMS.register("mine")
class Mine(tb.Algorithm):
    label = "Mine"
    count, needs_static_graph = 0, False
    {member}

    def step(self, state, r):
        x = state["x"]
        g = r.gradient(x)
        {line}
        return state | {{"x": r.sgd_step(r.mix(x), g, state.get("momentum"))}}
"""


@pytest.fixture
def check(tmp_path, capsys):
    def run(line="", member="", *words):
        path = tmp_path / "mine.py"
        path.write_text(PLUGIN.format(line=line, member=member))
        return main(["check", "--plugin", str(path), *words]), capsys.readouterr().out

    return run


def test_a_right_plugin_passes_and_its_calls_are_shown(check):
    code, output = check()
    assert code == 0
    assert "200 bytes" in output  # 50 parameters in float32


MOVING = 'partial_participation = True; activation = "uniform"'
MISTAKES = {
    "counter": (
        "self.count += 1; g = g / self.count",
        "",
        ["resumed from a checkpoint"],
        "changes Mine.count",
    ),
    "norm": (
        "g = g / g.norm()",
        "",
        ["the rules of `rank`", "in a batch of runs", "in distributed mode"],
        "dim=1",
    ),
    "len": ("g = g / len(x)", "", ["in a batch of runs", "in distributed mode"], "use r.n_nodes"),
    "randn": (
        "g = g + torch.randn_like(g)",
        "",
        ["in a batch of runs", "in distributed mode"],
        "r.normal()",
    ),
    "costs": ("", "message = lambda self, n: 1", ["the rules of `rank`"], "declares its own costs"),
    "fused": ("", MOVING, ["with one-hop teleports"], "supports_outages = False"),
    "key": ('g = g + state["y"]', "", ["a single run"], "KeyError: 'y' (mine.py:14)"),
    "start": ("", "start = lambda self, x: x", ["a single run"], "def start(self, x, *, momentum)"),
    "sign": ("g = -1e4 * g", "", ["a single run"], "it diverges"),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_fails_its_checks_with_a_remedy(check, name):
    line, member, checks, remedy = MISTAKES[name]
    code, output = check(line, member)
    failed = [line[11:].partition(":")[0] for line in output.splitlines() if "FAILED" in line]
    assert (code, failed) == (1, checks)
    assert remedy in " ".join(output.split())


WITH_OPTION = """search_space = {"gamma": tb.Range(0, 1)}
    def __init__(self, *, gamma: float):
        self.gamma = gamma"""


@pytest.mark.parametrize(
    ("line", "verdicts"),
    [
        ("g = self.gamma * g", ["ok with gamma = 0.0", "ok with gamma = 1.0"]),
        (
            "g = g / len(x) if self.gamma == 1 else g",
            ["FAILED with gamma = 1.0: in a batch of runs"],
        ),
        ("g = g * (1 / self.gamma)", ["FAILED with gamma = 0.0: ZeroDivisionError"]),
        ("g = g / self.gamma", ["skipped with gamma = 0.0: with", "it diverges"]),
    ],
)
def test_the_ends_of_the_search_space_are_tried(check, line, verdicts):
    code, output = check(line, WITH_OPTION)
    assert code == verdicts[0].startswith("FAILED")
    assert all(verdict in " ".join(output.split()) for verdict in verdicts)


@pytest.mark.parametrize(("gamma", "expected"), [(0.5, 0), (0.25, 1)])
def test_an_option_that_the_command_fixes_is_checked_and_not_varied(check, gamma, expected):
    line = "g = g if self.gamma == 0.5 else g / len(x)"
    code, output = check(line, WITH_OPTION, "--method", f"mine:gamma={gamma},momentum=0.9")
    assert code == expected
    assert "with gamma" not in output


def test_a_method_with_a_server_has_the_final_average_at_the_ends_too():
    assert main(["check", "--method", "scaffold"]) == 0


def test_an_unknown_option_is_refused(capsys):
    assert main(["check", "--method", "diloco:outer_rl=1"]) == 2
    assert "did you mean 'outer_lr'" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("name", tb.ALGORITHMS.names())
def test_the_built_in_methods_pass(name):
    assert main(["check", "--method", name]) == 0


@pytest.mark.parametrize("arguments", [[], ["--method", "dsdg"]])
def test_without_a_known_method_it_says_what_to_add(arguments, capsys):
    assert main(["check", *arguments]) == 2
    assert ("dsgd" if arguments else "--plugin FILE") in capsys.readouterr().err


def test_each_entry_of_the_state_has_a_line_that_names_what_it_depends_on(check):
    lines = [line.strip() for line in check()[1].splitlines()]
    assert '(1) 1 gradient, which depends on state["x"]' in lines
    assert 'the new state["x"] depends on the gradient (1), the gossip (2)' in " ".join(lines)


@pytest.mark.parametrize("line", ["g = g - r.differences(x) / r.lr", "g = r.lr / g", "g *= r.lr"])
def test_a_tensor_with_the_learning_rate_is_pointed_to_step_sizes(line, check):
    code, output = check(line)
    assert code == 1
    assert "r.step_sizes()" in output
