"""An option may have any name, except that of something which runs read from an `Algorithm`."""

import pytest

import teleport_bench as tb

DSGD = tb.ALGORITHMS["dsgd"].component


def run_with(name, value):
    members = {"__init__": lambda self: setattr(self, name, value)}
    tb.ALGORITHMS.register("mine")(type("Mine", (DSGD,), members))
    return tb.run(tb.RunSpec(algorithm="mine", nodes=4, problem="quadratic", lr=0.1, rounds=2))


@pytest.mark.parametrize("name", ["lossy", "fixed", "partial", "ahead"])
def test_a_common_word_is_free(name):
    assert run_with(name, value=True).status == "finished"


@pytest.mark.parametrize("name", ["finishing", "finishes", "asynchronous"])
def test_a_name_that_is_taken_is_to_be_renamed(name):
    with pytest.raises(tb.UserError, match=f"`{name}` is .* of Algorithm .*: rename your option"):
        run_with(name, value=True)
