"""A block of random choices is only loaded again if it can differ from the one before."""

import pytest

import teleport_bench as tb
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.draws import Draws

EXACT = {"name": "quadratic", "dim": 8, "sigma2": 0.0}
CONSTANT = {
    "D-SGD": {},
    "a periodic graph": {"topology": "base-2"},
    "top-k": {"algorithm": {"name": "choco_sgd", "compressor": {"name": "top_k", "share": 0.5}}},
}
VARYING = {
    "noise": {"problem": EXACT | {"sigma2": 1.0}},
    "a schedule": {"schedule": "cosine"},
    "drawn nodes": {"algorithm": "teleportation", "active": 3},
    "drawn graphs": {"algorithm": "epidemic"},
    "lost messages": {"message_loss": 0.2},
    "outages": {"away": {"share": 0.2, "spell": 3}},
    "a random compressor": {"algorithm": {"name": "choco_sgd", "compressor": "qsgd"}},
    "events": {"algorithm": "ad_psgd_async"},
}


@pytest.mark.parametrize("name", CONSTANT | VARYING)
def test_constant_choices_are_drawn_once_with_the_same_result(name, monkeypatch):
    usual = {"algorithm": "dsgd", "nodes": 6, "problem": EXACT, "lr": 0.01, "rounds": 3 * BLOCK}
    spec = tb.RunSpec(**usual | (CONSTANT | VARYING)[name])
    blocks = []
    draw_data = Draws._draw_data

    def counting(self, block, holders):
        blocks.append(block)
        return draw_data(self, block, holders)

    monkeypatch.setattr(Draws, "_draw_data", counting)
    record = tb.run(spec, "cpu")
    assert record.status == "finished"
    assert sorted(blocks) == ([0] if name in CONSTANT else [0, 1, 2])

    never = property(lambda _: False, lambda *_: None)
    monkeypatch.setattr(Draws, "_only_data_vary", never, raising=False)
    assert tb.run(spec, "cpu").result() == record.result()
