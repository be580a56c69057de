"""Training needs neither torch's private shortcuts, nor the memory of the user's tensors."""

import torch
from torch import nn

import teleport_bench as tb


class Unusual(nn.Linear):
    def forward(self, x):
        return super().forward(x).cumsum(1)


def spec_of(module):
    x = torch.randn(4096, 16, generator=torch.Generator().manual_seed(0))
    data = x, torch.arange(4096) % 3
    problem = tb.from_module(module, data, data, validation=0)
    return tb.RunSpec(algorithm="dsgd", nodes=4, problem=problem, lr=0.1, rounds=2000), data


def test_a_module_trains_alike_without_the_private_shortcuts(monkeypatch):
    spec, _ = spec_of(Unusual(16, 3))
    usual = tb.run(spec, "cpu")
    monkeypatch.delattr(torch, "_foreach_copy_")
    monkeypatch.delattr(torch._C, "_AutoDispatchBelowADInplaceOrView")
    monkeypatch.delattr(torch._C, "_DisableAutocast")
    assert tb.run(spec, "cpu").curves == usual.curves


def test_the_users_tensors_may_move_to_shared_memory_during_a_run():
    module = nn.Linear(16, 3)
    spec, data = spec_of(module)
    usual = tb.run(spec, "cpu")

    def move(_):
        for tensor in (*data, *module.parameters()):
            tensor.share_memory_()

    assert tb.run_fleet([spec], "cpu", on_tick=move)[0].curves == usual.curves
