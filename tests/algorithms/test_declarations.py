"""No name of `Algorithm` takes away one that a plugin had for itself."""

import ast
import re
from pathlib import Path

import pytest

import teleport_bench as tb
from teleport_bench.algorithms.declarations import RESERVED_PREFIX, SHARED_NAMES, as_declared

EARLIER_NAMES = """
    activation ahead at_nodes balanced captured carried communication compressor descend exact
    finishes fixed graph graphs local_steps lossy message momentum momentum_buffer
    needs_common_start needs_doubly_stochastic needs_static_graph needs_symmetric nesterov
    optimizers partial partial_participation relays sends_ahead start step
    supports_message_faults supports_outages tensors vectors
"""


def test_new_names_have_the_reserved_prefix():
    names = {name for name in dir(tb.Algorithm) if not name.startswith(("__", RESERVED_PREFIX))}
    assert names - {"_abc_impl"} == {*EARLIER_NAMES.split(), *SHARED_NAMES}


def test_the_package_only_reads_shared_names_as_declarations():
    for path in Path(tb.__file__).parent.rglob("*.py"):
        source = path.read_text("utf-8")
        if path.parent.name != "algorithms" and any(f".{name}" in source for name in SHARED_NAMES):
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.Attribute) and node.attr in SHARED_NAMES:
                    owner = ast.unparse(node.value)
                    is_algorithm = re.search(r"(algorithm|method)$|^build_algorithm", owner)
                    assert not is_algorithm, f"{path.name}:{node.lineno}: use as_declared({owner})"


def outcome_of(algorithm):
    spec = tb.RunSpec(algorithm=algorithm, nodes=6, problem="quadratic", lr=0.1, rounds="10 kB")
    return tb.run(spec).curves, tb.simulate(spec, tb.Network()).time.tolist()


@pytest.mark.parametrize("base", ["dsgd", "ad_psgd"])
@pytest.mark.parametrize(
    ("where", "value"),
    [
        *(("option", value) for value in (True, None, 3, "ring", [1, 2])),
        *(("class", value) for value in (True, lambda _: 1, property(lambda _: 2))),
    ],
)
def test_a_plugin_keeps_its_own_attributes(base, where, value):
    parent = tb.ALGORITHMS[base].component
    own = dict.fromkeys(SHARED_NAMES, value)

    def build(self) -> None:
        parent.__init__(self)
        vars(self).update(own)

    members = {"__init__": build} if where == "option" else own
    tb.ALGORITHMS.register("mine")(type("Mine", (parent,), members))
    assert outcome_of("mine") == outcome_of(base)


def test_an_option_with_a_valid_value_is_a_declaration():
    class Mine(tb.ALGORITHMS["dsgd"].component):
        def __init__(self):
            self.asynchronous = "push"
            self.search_space = "wide"

    assert as_declared(Mine()).asynchronous == "push"
    assert as_declared(Mine()).search_space == Mine.search_space
