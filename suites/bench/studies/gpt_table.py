"""Times whole rounds of D-SGD with AdamW for three sizes of the built-in GPT, and writes a table.

    python suites/bench/studies/gpt_table.py --against CHECKOUT [--threads N ..] [NAME ..]

This checkout and the other, whose C++ must be compiled, take turns at some rounds of a run. The
table has the medians over these pairs, without evaluations. Products are counted as if attention
had no mask, and the peak is that of one core, measured after each pair, times the threads.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import torch
from convolutions import other_checkout
from tabulate import tabulate

import teleport_bench as tb
from teleport_bench.engine.fleet import Fleet, Tick
from teleport_bench.models.gpt import GPT

sys.path.append(str(Path(__file__).parents[1]))
from timing import Ratio, Turns, in_turns

TOKENS, PAIRS = 64, 9


class Size(NamedTuple):
    """A GPT, its run, and how many rounds are timed at once."""

    width: int
    layers: int
    heads: int
    batch: int
    length: int
    nodes: int
    rounds: int

    def module(self) -> GPT:
        return GPT(self.length, TOKENS, self.width, self.layers, self.heads)

    def products(self) -> int:
        """Count the products of a gradient, which has three times those of a forward pass."""
        of_token = self.width * (self.layers * (12 * self.width + 2 * self.length) + TOKENS)
        return 3 * self.batch * self.length * of_token


SIZES = {
    "tiny": Size(width=24, layers=1, heads=2, batch=2, length=31, nodes=8, rounds=128),
    "small": Size(width=64, layers=2, heads=4, batch=8, length=64, nodes=8, rounds=4),
    "nano": Size(width=128, layers=4, heads=4, batch=12, length=64, nodes=4, rounds=2),
}


def serve(name: str) -> str:
    """Answer this name on the standard input with the seconds of a gradient; return the next."""
    size = SIZES[name]
    torch.manual_seed(0)
    text = torch.randint(TOKENS, (64 * size.nodes * size.batch, size.length + 1))
    options = {"validation": 0, "loss": "next_token", "batch_size": size.batch, "eval_samples": 2}
    problem = tb.from_module(size.module(), text, text[:2], **options)
    settings = {"algorithm": "dsgd", "optimizer": "adamw", "lr": 1e-3, "nodes": size.nodes}
    spec = tb.RunSpec(**settings, problem=problem, rounds=100 * size.rounds, eval_every=size.rounds)
    clock = time.process_time if torch.get_num_threads() == 1 else time.perf_counter
    began, asked = clock(), name

    def on_tick(tick: Tick) -> None:
        nonlocal began, asked
        if tick.evaluation:
            began = clock()
        elif tick.round > size.rounds and tick.round % size.rounds == 0:
            print((clock() - began) / size.rounds / size.nodes, flush=True)
            if (asked := sys.stdin.readline().strip()) != name:
                raise InterruptedError

    with contextlib.suppress(InterruptedError):
        Fleet([spec], compiled=True).advance(on_tick)
    return asked


def measure(
    name: str, ours: Callable[[str], float], other: Callable[[str], float]
) -> dict[str, str]:
    """Return a row of the table."""
    from convolution_passes import peak  # it uses internals that another checkout may not have

    size, threads = SIZES[name], torch.get_num_threads()
    timers = {"after": lambda: ours(name), "before": lambda: other(name), "peak": peak}
    after, before, peaks = in_turns(timers, Turns(PAIRS)).values()
    at_peak = size.products() / statistics.median(peaks) / threads
    row = {
        "parameters": f"{sum(p.numel() for p in size.module().parameters()):,}",
        "batch x length": f"{size.batch} x {size.length}",
        "threads": str(threads),
    }
    for suffix, times in (("", after), (" before", before)):
        row[f"ms{suffix}"] = f"{1e3 * statistics.median(times):.3g}"
        row[f"share of the peak{suffix}"] = f"{at_peak / statistics.median(times):.0%}"
    return row | {"speed-up": f"{Ratio.of(before, after):.2f}"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", help=f"some of {', '.join(SIZES)}; by default all")
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--out", type=Path, help="a file for the table")
    role = parser.add_mutually_exclusive_group(required=True)
    role.add_argument("--against", type=Path, help="the folder of another checkout")
    role.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        warnings.simplefilter("ignore")  # evaluations are frequent
        torch.set_num_threads(*arguments.threads)
        name = sys.stdin.readline().strip()
        while name:
            name = serve(name)
        return
    rows = []
    for threads in arguments.threads:
        torch.set_num_threads(threads)
        with (
            other_checkout(Path(__file__).resolve().parents[3], __file__) as ours,
            other_checkout(arguments.against, __file__) as other,
        ):
            rows += [measure(name, ours, other) for name in arguments.names or SIZES]
    text = tabulate(rows, "keys", "github", disable_numparse=True)
    print(text)
    if arguments.out:
        arguments.out.write_text(text + "\n", "utf-8")


if __name__ == "__main__":
    main()
