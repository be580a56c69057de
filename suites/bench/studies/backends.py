"""Time each of our backends on the models of the field, against the best plain torch.

    python suites/bench/studies/backends.py --threads 1 --models fastText MobileNet

It shows whether a run chooses the fastest backend. Rounds are those of `test_rounds.py -k field`.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import torch
from tabulate import tabulate

from teleport_bench.core.registry import clear_component_caches
from teleport_bench.gradients import vmapped

sys.path.append(str(Path(__file__).parents[1]))
from modules_of_the_field import FIELD
from round_programs import Ours, RoundTimer
from test_rounds import PLAIN, checked_alternatives
from timing import Ratio, Timer, Turns, fastest, in_turns

CPU = torch.device("cpu")
LIMITS = {"loop": 0, "vmap": 2**62}
"""For each backend in torch, the size of a model up to which `vmap` is used."""


@contextlib.contextmanager
def forced(backend: str) -> Iterator[None]:
    """Within this context, let torch compute all models by one backend."""
    limit = LIMITS[backend]
    with patch.multiple(vmapped, MANY_ACTIVATIONS=limit, MANY_PARAMETERS=limit):
        yield


def timer_of(model: str, backend: str) -> Timer:
    """Return a timer of rounds by a backend in torch."""
    clear_component_caches()  # a problem keeps its backend
    with forced(backend):
        timer = RoundTimer(Ours(FIELD[model].spec(), CPU, compiled=False))
    return forced(backend)(timer)


def compare(model: str, turns: int) -> list[object]:
    """Return a row of the table."""
    case = FIELD[model]
    spec = case.spec()
    default = Ours(spec, CPU)
    plain = checked_alternatives(spec, case, {"default": default}, [*PLAIN], CPU)
    rivals = {name: RoundTimer(program) for name, program in plain.items()}
    best, _ = fastest(rivals)
    timers = {"best": rivals[best], "default": RoundTimer(default)}
    timers |= {backend: timer_of(model, backend) for backend in LIMITS}
    times = in_turns(timers, Turns(turns))
    gains = [f"{Ratio.of(times['best'], times[name]):.2f}" for name in ("default", *LIMITS)]
    return [model, best, default.describe_gradients(), *gains]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--models", nargs="+", choices=FIELD, default=[*FIELD], metavar="MODEL")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--turns", type=int, default=15)
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    rows = [compare(model, options.turns) for model in options.models]
    print("Time of the best plain torch, divided by ours:")
    print(tabulate(rows, ["model", "best plain torch", "we choose", "default", *LIMITS]))


if __name__ == "__main__":
    main()
