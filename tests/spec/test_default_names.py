"""Only a setting's own default is left out of the id of a run."""

import pytest

import teleport_bench as tb


@pytest.mark.parametrize(
    ("key", "registry", "like", "name"),
    [("optimizer", tb.OPTIMIZERS, "adamw", "average"), ("mixing", tb.MIXINGS, "median", "sgd")],
)
def test_a_component_named_like_another_default_has_its_own_run(key, registry, like, name):
    @registry.register(name)
    class Mine(registry[like].component):
        """A copy under another name."""

    shared = {"algorithm": "dsgd", "nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 3}
    specs = [tb.RunSpec(**shared, **choice) for choice in ({}, {key: name}, {key: like})]
    plain, mine, original = (record.final("objective_gap") for record in tb.run_fleet(specs))
    assert specs[0].id != specs[1].id
    assert mine == pytest.approx(original)
    assert mine != pytest.approx(plain)
