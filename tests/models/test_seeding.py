"""Threads that seed the global generators take turns."""

import contextlib
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import torch

from teleport_bench.models.seeding import generator_states, seeded

CPU = torch.device("cpu")


def draw():
    return torch.rand(1).item(), np.random.rand(), random.random()  # noqa: NPY002


def test_threads_that_build_at_once_get_the_numbers_of_their_own_seeds():
    barrier = threading.Barrier(2, timeout=0.2)

    def meet():
        with contextlib.suppress(threading.BrokenBarrierError):  # the other waits for its turn
            barrier.wait()

    def make():
        meet()
        numbers = draw()
        meet()
        return numbers

    before = generator_states(CPU)
    with ThreadPoolExecutor(2) as pool:
        drawn = list(pool.map(lambda seed: seeded(make, seed), [1, 2]))
    assert drawn == [seeded(draw, 1), seeded(draw, 2)]
    assert generator_states(CPU) == before
