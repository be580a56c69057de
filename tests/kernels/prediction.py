"""Predict from compiled code how much of a copy's bandwidth the kernels reach on an H100.

    python tests/kernels/prediction.py > results/kernels/predicted.md

Run without TRITON_INTERPRET. It takes a minute or two, and no device. The model has four times: of
memory, of instructions, of the cache of a multiprocessor, and of waiting for as many loads as the
code issues before it uses one. At best they overlap, and only the longest counts; at worst they add
up.
"""

from __future__ import annotations

import itertools
import math
from typing import NamedTuple

import pytest
from compile_lane import LOOPING, TARGETS, Launch, compiled, launches, loops
from tabulate import tabulate
from triton import __version__

from teleport_kernels.backends import sizes
from teleport_kernels.roofline import bytes_moved

UNITS, CLOCK, COPY = 132, 1.755e9, 3.0e12
"""Multiprocessors, cycles per second, and bytes that a copy reads and writes per second."""
ISSUED, CACHED = 4, 128
"""Instructions of warps, and bytes from its cache, that a multiprocessor handles per cycle."""
FAR, NEAR = 700, 40
"""Cycles until a value arrives, from memory and from the cache of the multiprocessor."""
CASES = {
    "ring, 8 x 8,388,608": ("ring", 8, 8_388_608),
    "ring, 16 x 4,194,304": ("ring", 16, 4_194_304),
    "exponential, 32 x 2,097,152": ("exponential", 32, 2_097_152),
    "ring, 64 x 1,048,576": ("ring", 64, 1_048_576),
    "ring, 1,024 x 65,536": ("ring", 1024, 65_536),
    "ring, 4,096 x 16,384": ("ring", 4096, 16_384),
    "complete, 64 x 1,048,576": ("complete", 64, 1_048_576),
    "complete, 1,024 x 65,536": ("complete", 1024, 65_536),
    "16 rings of 64, MLP: 1,024 x 25,450": ("16 ring", 64, 25_450),
    "16 rings of 64, odd: 1,024 x 25,451": ("16 ring", 64, 25_451),
    "200 rings of 100: 20,000 x 50": ("200 ring", 100, 50),
    "ring, 1,000,000 x 50": ("ring", 1_000_000, 50),
}
"""The graph, its nodes and the columns of each case."""


class Phase(NamedTuple):
    """A loop of a program, over all of its ranges."""

    instructions: float
    """Of all warps of a multiprocessor."""
    waits: float
    """Cycles, if programs did nothing but wait for their loads, all at the same time."""


def phase(code: list[str], times: float, programs: float, warps: float, latency: int) -> Phase:
    """Count the time of a loop; times: how often a program runs the code."""
    return Phase(times * len(code) * programs * warps, times * (latency + len(code)))


def phases(launch: Launch) -> list[Phase]:
    """Return the loops of a launch, as the program with the most work executes them."""
    a = launch.arguments
    code = compiled(launch, TARGETS["sm_90"]).asm["sass"]
    programs, warps = a["grid"][0] / UNITS, a["num_warps"]
    if launch.name not in LOOPING:  # programs follow each other
        waves = math.ceil(programs / (sizes.BLOCK_REGISTERS // sizes.REGISTERS // launch.threads))
        lines = code[: code.rindex("EXIT")].splitlines()
        return [phase(lines, waves, programs / waves, warps, FAR)]
    found = loops(code, launch)
    ranges = math.ceil((a["end"] - a["begin"]) * a["ALIGN"] / a["BLOCK"])
    tiles = math.ceil(ranges * a["n_parts"] / a["grid"][0])
    programs = ranges * a["n_parts"] / tiles / UNITS
    runs = math.ceil(a["n_runs"] / a["n_parts"])
    blocks = tiles * math.ceil(runs / a["ROWS"])
    chunks = math.ceil((a["slots"] or 1) / a["UNROLL"])
    is_staged = launch.name == "scratch"
    result = [
        phase(found.mixing, blocks * chunks, programs, warps, NEAR if is_staged else FAR),
        phase(found.writing, blocks, programs, warps, 0),
    ]
    if is_staged:
        times = tiles * math.ceil(a["part_size"] / a["STEP_ROWS"])
        result.append(phase(found.stepping, times, programs, warps, FAR))
    return result


def predicted(launched: list[Launch], op: str) -> tuple[float, float]:
    """Return the share of a copy's bandwidth that a call reaches, at worst and at best."""
    x, last = launched[0].arguments["x"], launched[-1].arguments
    needed = bytes_moved(op, *x.shape, x.element_size(), momentum=True)
    # rows that take their steps in a launch of their own are written and read once more
    again = 2 * last["x"].nbytes if len(launched) > 1 else 0
    if launched[-1].name == "on_chip":  # into shared memory and out, twice, and each neighbour
        read = last["weights"].element_size() * (4 + last["DEGREE"]) * x.numel()
    else:
        itemsize = last.get("scratch", last["x"]).element_size()
        read = itemsize * last["n_runs"] * last["slots"] * x.shape[1]
    loops = [each for launch in launched for each in phases(launch)]
    times = (
        (needed + again) / COPY * CLOCK,
        sum(loop.instructions for loop in loops) / ISSUED,
        read / UNITS / CACHED,
        sum(loop.waits for loop in loops),
    )
    return needed / COPY * CLOCK / sum(times), needed / COPY * CLOCK / max(times)


def table() -> str:
    columns = list(itertools.product(("gossip_mix", "sgd_mix"), ("fp32", "bf16")))
    rows = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sizes, "multiprocessors", lambda _: UNITS)
        for label, case in CASES.items():
            shares = (predicted(launches(op, dtype, *case), op) for op, dtype in columns)
            rows.append([label, *(f"{100 * low:.0f} to {100 * high:.0f}" for low, high in shares)])
    return tabulate(rows, ["graph and shape", *map(" ".join, columns)], "pipe")


if __name__ == "__main__":
    print(f"""# What the kernels should reach on an H100

**Predicted, not measured**: percent of a copy's bandwidth, from the machine code of Triton
{__version__}, by `python tests/kernels/prediction.py`.

{table()}

Memory, instructions, the cache of a multiprocessor and waiting for loads take their time: the
higher number is for all at once, the lower one for one after the other. Assumed are {UNITS}
multiprocessors at {CLOCK / 1e9:g} GHz, a copy of {COPY / 1e12:g} TB/s (read and written), {ISSUED}
instructions and {CACHED} bytes from its cache a cycle and multiprocessor, {FAR} cycles to memory
and {NEAR} to that cache, which has what was just read or written. Launching is not counted.

Rows of 25,450 or 50 values are read two values at a time, and rows of 25,451 one at a time; the
others 16 bytes at a time. A step on a ring of a million nodes takes two launches, which move
7 values for each 5 that it must move in float32. Steps of up to 32 rows are mixed on the chip.""")
