"""A handful of mixes, compared bit by bit: they find the typical bugs of such kernels."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

import teleport_kernels as tk
from teleport_kernels.backends import reference

STRIDE = 2**30 + 16
"""Elements from one row to the next: the third row begins beyond 2^31."""


def far(rows: int, width: int) -> Tensor:
    """Return rows of NaN. The memory between them is reserved, but never touched."""
    memory = torch.empty((rows - 1) * STRIDE + width, dtype=torch.float16)
    x = memory.as_strided((rows, width), (STRIDE, 1))
    return x.fill_(float("nan"))


def far_apart(backend: str) -> bool:
    """Mix rows so far apart that 32 bits do not count the elements between them."""
    near = torch.randn(4, 70).half()
    W = torch.tensor([[0.5, 0, 0.25, 0.25], [0, 0, 0, 1], [0, 0, 0, 0], [0.25, 0.5, 0.25, 0]])
    mixing, lr = tk.Mixing.from_dense(W), torch.full((4,), 0.1)
    x, grad, momentum, out = (far(4, 70) for _ in range(4))
    source, target = torch.tensor([3, 0, 2, 1]), torch.tensor([1, 3, 0, 2])
    x[source], grad[:], momentum[:] = near, near.flip(0), near.flip(1)
    rows = {"source": source, "target": target, "out": out, "backend": backend}
    tk.sgd_mix(x, grad, mixing, lr=lr, momentum=momentum, beta=0.5, **rows)
    mean, distance = tk.consensus(x, backend=backend)
    differences = tk.gossip_mix(grad, mixing, out=far(4, 70), differences=True, backend=backend)
    y, m = reference.local_step(near, reference.Step(near.flip(0), lr, near.flip(1), beta=0.5))
    assert m is not None
    expected = reference.consensus(near[source.argsort()], torch.tensor([0, 4]))
    return (
        torch.equal(out[target], reference.gossip(y, mixing).half())
        and torch.equal(momentum, m.half())
        and torch.equal(differences, tk.gossip_mix(near.flip(0), mixing, differences=True))
        and torch.equal(mean, expected[0][0])
        and torch.equal(distance, expected[1][0])
    )


def graphs() -> dict[str, tk.Mixing]:
    rng = torch.Generator().manual_seed(0)
    directed = torch.randn(6, 6, generator=rng) * (torch.rand(6, 6, generator=rng) < 0.6)
    complete = tk.Mixing.from_dense(torch.rand(1, 9, generator=rng).expand(9, 9))
    return {
        "directed": tk.Mixing.from_dense(directed),
        "complete": complete,
        "a fleet": tk.block_diag([complete, tk.Mixing.from_dense(directed)]),
    }


def mixed(mixing: tk.Mixing, backend: str) -> list[Tensor]:
    """Return the results of all ops on 75 columns, which are not a multiple of the widest
    access."""
    rng, k = torch.Generator().manual_seed(1), mixing.n_rows
    x, grad, momentum = (torch.randn(k, 75, generator=rng) for _ in range(3))
    step = {"lr": 0.1, "beta": 0.9, "weight_decay": 0.1, "backend": backend}
    return [
        tk.teleport_mix(x, mixing, torch.arange(k).roll(1), backend=backend),
        tk.gossip_mix(x, mixing, backend=backend),
        tk.gossip_mix(x, mixing, differences=True, backend=backend),
        tk.sgd_mix(x, grad, mixing, momentum=momentum, **step),
        tk.sgd_mix(x, grad, mixing, momentum=momentum, nesterov=True, **step, out=x),
        x,
        momentum,
        *tk.consensus(x, torch.arange(k) // 4, backend=backend),
    ]


def wrong(backend: str) -> Iterator[str]:
    """Return the names of the checks that fail."""
    if not far_apart(backend):
        yield "rows far apart"
    for name, mixing in graphs().items():
        if not all(
            map(torch.equal, mixed(mixing, backend), mixed(mixing, "reference"), strict=True)
        ):
            yield name
    x, shift = torch.randn(200, 8), tk.Mixing.from_dense(torch.eye(200).roll(1, 0))
    if not torch.equal(tk.gossip_mix(x, shift, backend=backend), x.roll(1, 0)):
        yield "a tall matrix, whose rows are divided"
