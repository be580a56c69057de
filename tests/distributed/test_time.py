"""Rounds on real nodes take as long as on the simulated network."""

from __future__ import annotations

import importlib.util
import json
import sys
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "suites" / "bench" / "clock" / "network.py"


@pytest.fixture(scope="module")
def network() -> ModuleType:
    spec = importlib.util.spec_from_file_location("network", SCRIPT)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["network"] = module  # which dataclasses ask for
    spec.loader.exec_module(module)
    module.ROUNDS = 4
    return module


UNIT = 0.01


def test_delayed_messages_take_at_least_the_simulated_time(network: ModuleType) -> None:
    """They take longer on a busy machine; results/network shows how much longer."""
    cases = network.cases()
    chosen = [
        next(c for c in cases if c.group == "latency" and c.run == network.DSGD),
        next(c for c in cases if c.group.startswith("two vectors") and c.on().form == "fused"),
        next(c for c in cases if c.group == "bandwidth" and c.run != network.DSGD),
    ]
    for case in chosen:
        assert network.held(case, UNIT) / UNIT >= network.predicted(case), case.name


@pytest.mark.parametrize("kind", ["held", "namespaces", "unequal", "overlap"])
def test_stored_measurements_are_compared_with_today_s_clock(
    kind: str, network: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the clock has changed, `python suites/bench/clock/network.py --report` updates them."""
    stored = json.loads((ROOT / "results" / "network" / f"{kind}.json").read_text())
    monkeypatch.setattr(network, "ROUNDS", stored["rounds"])
    for row, case in zip(stored["rows"], network.cases_of(kind), strict=True):
        del row["measured"]
        assert row == pytest.approx(network.describe(case))
