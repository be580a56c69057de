"""A plugin that sets a flag which `Algorithm` no longer has is refused, and told its successor."""

import pytest

import teleport_bench as tb
from teleport_bench.algorithms.origin import REMOVED_FLAGS

DSGD = tb.ALGORITHMS["dsgd"].component


def run_with(**members):
    tb.ALGORITHMS.register("mine")(type("Mine", (DSGD,), members))
    return tb.run(tb.RunSpec(algorithm="mine", nodes=4, problem="quadratic", lr=0.1, rounds=2))


@pytest.mark.parametrize("value", [True, False])
@pytest.mark.parametrize("in_class", [True, False])
@pytest.mark.parametrize(("flag", "remedy"), REMOVED_FLAGS.items())
def test_a_removed_flag_is_refused(flag, remedy, in_class, value):
    members = {flag: value} if in_class else {"__init__": lambda self: setattr(self, flag, value)}
    with pytest.raises(tb.UserError, match=f"Mine sets `{flag}`.*{remedy}"):
        run_with(**members)


def test_the_successors_exist():
    renamed = [remedy for remedy in REMOVED_FLAGS.values() if remedy.startswith("rename")]
    assert [hasattr(tb.Algorithm, remedy.split()[-1]) for remedy in renamed] == [True] * 6


def test_another_value_of_such_a_name_is_the_plugin_s_own():
    assert run_with(ahead=3, fixed="ring").status == "finished"
