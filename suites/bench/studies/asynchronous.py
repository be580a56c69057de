"""Compare the engine for asynchronous methods with a plain loop over one event after the other.

    python suites/bench/studies/asynchronous.py    # half a minute

Both train a small MLP on 64 nodes with random machines, on one thread. The engine's time is that of
the whole `tb.run`, with its event simulation, its preparation and two evaluations. The loop is the
reference of the tests, and takes gradients by autograd. It prints the best of some repetitions.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

import torch
from tabulate import tabulate

import teleport_bench as tb

sys.path.append(str(Path(__file__).parents[3] / "tests" / "helpers"))
from event_loop import Loop, Perceptron, World, flat

sys.path.append(str(Path(__file__).parents[1]))
from timing import Turns, in_turns, timed

NODES = 64
LR = 0.05
ROUNDS = 1024
ROUNDS_OF_LOOP = 128
"""The loop has no fixed costs, so a part of the run shows its speed."""


def compare(method: str, repetitions: int) -> list[object]:
    """Return a row of the table."""
    model = Perceptron(inputs=64, hidden=32, classes=10, samples=2048, batch=16)
    data = model.inputs, model.labels
    world = World.random(tb.topology("ring", NODES).matrix().numpy(), 0, 4 * sum(model.sizes), 0.1)
    problem = tb.from_module(model.module, data, data, validation=0, batch_size=model.batch)
    # the loop waits for its partner
    algorithm = {"name": method} | ({"exchange": "locked"} if method == "ad_psgd_async" else {})
    settings = {"algorithm": algorithm, "nodes": NODES, "problem": problem, "lr": LR}
    settings["network"] = world.network()
    spec = tb.RunSpec(**settings, rounds=ROUNDS, eval_every=ROUNDS)
    run = spec.resolve()
    of_fleet = run.problem.fleet([run.member], torch.device("cpu"))
    x0 = flat(of_fleet.state_dicts(of_fleet.initial(0)[None])[0])
    gradient = model.gradient_on(run.problem.shards(0, NODES), 0)

    def by_loop() -> Any:
        return Loop(method, world, x0, gradient, lambda _: LR).run(ROUNDS_OF_LOOP)

    timers = {"engine": lambda: timed(lambda: tb.run(spec, "cpu")), "loop": lambda: timed(by_loop)}
    samples = in_turns(timers, Turns(repetitions))
    engine = max(record.final("gradients") / seconds for seconds, record in samples["engine"])
    loop = max(len(trace.times) / seconds for seconds, trace in samples["loop"])
    _, trace = samples["loop"][-1]

    short = tb.run(tb.RunSpec(**settings, rounds=ROUNDS_OF_LOOP), "cpu", keep="rows")
    models = torch.stack([flat(short.state_dict(row)) for row in range(NODES)])
    difference = (models - torch.stack(trace.x)).abs().max().item()
    return [method, f"{engine:,.0f}", f"{loop:,.0f}", f"{engine / loop:.1f}", f"{difference:.0e}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--repetitions", type=int, default=3)
    repetitions = parser.parse_args().repetitions
    torch.set_num_threads(1)
    rows = [compare(method, repetitions) for method in ("ad_psgd_async", "swift")]
    headers = ["updates per CPU second", "engine", "plain loop", "ratio", "largest difference"]
    print(tabulate(rows, headers, tablefmt="github", disable_numparse=True))


if __name__ == "__main__":
    main()
