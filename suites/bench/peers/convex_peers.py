"""Run convex problems here and in decent-bench, and compare the iterates and the CPU time.

    python suites/bench/peers/convex_peers.py --peer-python PYTHON

PYTHON is an interpreter with decent-bench 0.3.0, which needs Python 3.13; by default this one. Both
packages get the same samples at each node, the same batches, a ring, an l2 term and float64. They
take turns, on one thread each. The program fails if any coordinate of the final models differs by
more than 1e-12.

Our time is that of a whole `tb.run` with its two evaluations, after a first run has solved for the
minimum. That of decent-bench is its `Algorithm.run`, without any metric or drawing of batches.
"""

from __future__ import annotations

import os

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}  # before NumPy is imported

import argparse
import pickle
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

sys.path.append(str(Path(__file__).parents[1]))
from timing import Ratio, Turns, in_turns, timed

Floats = NDArray[np.float64]

ROUNDS = 256
LR = 0.05
L2 = 0.01
TOLERANCE = 1e-12

PEER_METHODS = {
    "dsgd": "ATC",
    "extra": "EXTRA",
    "nids": "NIDS",
    "gradient_tracking": "ATC_Tracking",
}
"""The class of decent-bench for each of our algorithms."""


class Case(NamedTuple):
    """One row of the comparison."""

    problem: str
    """Our name of the problem."""
    algorithm: str
    """Our name of the algorithm."""
    batch_size: int | str = "full"
    """The samples of a gradient."""
    nodes: int = 64
    """The size of the ring."""
    samples: int = 50
    """The number of samples at each node."""
    features: int = 64
    """The number of features."""
    density: float = 1.0
    """The fraction of the features that are not zero."""


CASES = (
    *(Case("logistic_regression", algorithm) for algorithm in PEER_METHODS),
    Case("logistic_regression", "dsgd", batch_size=16),
    Case("least_squares", "dsgd"),
    Case("least_squares", "dsgd", batch_size=16),
    # as large and as sparse as a9a
    Case("logistic_regression", "dsgd", nodes=10, samples=3256, features=123, density=0.11),
    Case("least_squares", "dsgd", nodes=10, samples=3256, features=123, density=0.11),
)


def build_spec(case: Case, folder: Path) -> Any:
    """Write random samples to a LIBSVM file in a folder, and return our run on them."""
    from sklearn.datasets import dump_svmlight_file

    import teleport_bench as tb

    rng = np.random.default_rng(0)
    shape = case.nodes * case.samples, case.features
    inputs = rng.standard_normal(shape) * (rng.random(shape) < case.density)
    targets = inputs @ rng.standard_normal(case.features) / 8 + rng.standard_normal(shape[0])
    if case.problem == "logistic_regression":
        targets = np.sign(targets)
    source = "-".join(map(str, case))
    dump_svmlight_file(inputs, targets, str(folder / source), zero_based=False)
    os.environ["TELEPORT_BENCH_DATA"] = str(folder)
    problem = {"name": case.problem, "data": {"name": "libsvm", "source": source}, "l2": L2}
    return tb.RunSpec(
        algorithm=case.algorithm,
        nodes=case.nodes,
        problem=problem | {"batch_size": case.batch_size},
        precision="float64",
        lr=LR,
        rounds=ROUNDS,
        eval_every=ROUNDS,
    )


def describe_task(case: Case, spec: Any) -> dict[str, Any]:
    """Return what decent-bench needs for the same run, as types that any Python can unpickle."""
    import torch

    from teleport_bench.core.seeds import BLOCK

    run = spec.resolve()
    shards = run.problem.shards(spec.seed, case.nodes)
    inputs, targets = run.problem.train
    dense = inputs if isinstance(inputs, np.ndarray) else inputs.toarray()
    fleet = run.problem.fleet([run.member], torch.device("cpu"))
    ids = np.concatenate([fleet.draw(0, b, run.holders(b)) for b in range(ROUNDS // BLOCK)])
    position_in_shard = np.empty(len(targets), dtype=np.int64)
    position_in_shard[shards] = np.arange(case.samples)
    return case._asdict() | {
        "inputs": dense[shards].tolist(),
        "targets": targets[shards].tolist(),
        "batches": position_in_shard[ids].swapaxes(0, 1).tolist(),
    }


def run_here(spec: Any) -> tuple[Floats, float]:
    """Return the final model of each node in this package, and the CPU seconds."""
    import teleport_bench as tb

    seconds, record = timed(lambda: tb.run(spec, device="cpu", keep="rows"))
    return np.stack([record.state_dict(row)["x"].numpy() for row in range(spec.nodes)]), seconds


def run_in_peer(task: dict[str, Any]) -> tuple[list[list[float]], float]:
    """Return the final model of each node in decent-bench, and the CPU seconds."""
    import networkx as nx
    from decent_array import interoperability as iop
    from decent_bench import costs
    from decent_bench.agents import Agent
    from decent_bench.algorithms import p2p
    from decent_bench.networks import P2PNetwork

    iop.set_backend("numpy")
    is_logistic = task["problem"] == "logistic_regression"
    cost_class = costs.LogisticRegressionCost if is_logistic else costs.LinearRegressionCost

    class CostWithOurBatches(cost_class):  # type: ignore[misc,valid-type]
        def _sample_batch_indices(self, indices: Any = "batch") -> Any:
            self._last_batch_used = next(self.batches)
            return self._last_batch_used

    agents = []
    for inputs, targets, batches in zip(
        task["inputs"], task["targets"], task["batches"], strict=True
    ):
        labels = np.greater(targets, 0).astype(int) if is_logistic else np.array(targets)
        pairs = zip(np.array(inputs), labels[:, None], strict=True)
        dataset = [(iop.from_numpy(a), iop.from_numpy(b)) for a, b in pairs]
        if task["batch_size"] == "full":
            cost = cost_class(dataset)
            cost.gradient(iop.from_numpy(np.zeros(task["features"])))  # stacks the samples once
        else:
            cost = CostWithOurBatches(dataset, batch_size=task["batch_size"])
            cost.batches = iter(batches)
        regulariser = L2 * costs.L2RegularizerCost(cost.shape)
        agents.append(Agent(cost + regulariser, state_snapshot_period=10**6))
    network = P2PNetwork(nx.cycle_graph(task["nodes"]), agents)
    method_class = getattr(p2p, PEER_METHODS[task["algorithm"]])
    method = method_class(step_size=LR, x0=iop.from_numpy(np.zeros(task["features"])))
    seconds, _ = timed(lambda: method.run(network, ROUNDS))
    return [iop.to_numpy(agent.x).tolist() for agent in agents], seconds


def serve(file: Path) -> None:
    """Run the task in a file whenever a line arrives, and write the result next to it."""
    print(version("decent-bench"), flush=True)
    for _ in sys.stdin:
        result = run_in_peer(pickle.loads(file.read_bytes()))
        file.with_suffix(".result").write_bytes(pickle.dumps(result))
        print("done", flush=True)


def compare(case: Case, peer: subprocess.Popen[str], file: Path, repeats: int) -> float:
    """Print the row of a case, and return the largest difference between the final models."""
    assert peer.stdin is not None
    assert peer.stdout is not None
    spec = build_spec(case, file.parent)
    file.write_bytes(pickle.dumps(describe_task(case, spec)))
    our_models, _ = run_here(spec)

    def ask_peer() -> tuple[Floats, float]:
        print(file=peer.stdin, flush=True)
        if not peer.stdout.readline():
            sys.exit("decent-bench has failed: see its error above")
        return pickle.loads(file.with_suffix(".result").read_bytes())

    samples = in_turns({"peer": ask_peer, "ours": lambda: run_here(spec)[1]}, Turns(repeats))
    peer_models, peer_times = zip(*samples["peer"], strict=True)
    difference = float(np.abs(our_models - peer_models[-1]).max())
    ratio = Ratio.of(peer_times, samples["ours"])
    cells = [
        f"`{case.problem}`",
        f"`{case.algorithm}`",
        f"{case.nodes} x {case.samples:,} x {case.features}",
        str(case.batch_size),
        f"{difference:.0e}",
        f"{ratio:.0f}",
    ]
    print(f"| {' | '.join(cells)} |", flush=True)
    return difference


def main() -> None:
    """Print the comparison as a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--peer-python", default=sys.executable, help="has decent-bench")
    parser.add_argument("--repeats", type=int, default=5, help="timed runs of each package")
    parser.add_argument("--serve", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(options.serve)
        return
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "task.pickle")
        command = [options.peer_python, __file__, "--serve", str(file)]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as peer:
            assert peer.stdout is not None
            peer_version = peer.stdout.readline().strip()
            if not peer_version:
                sys.exit(f"{options.peer_python} lacks decent-bench: set --peer-python")
            print(f"decent-bench {peer_version}, {ROUNDS} rounds, {options.repeats} repeats\n")
            print(
                "| problem | algorithm | nodes x samples x features | batch | largest difference "
                "| their time / ours |\n| --- | --- | --- | --- | --- | --- |"
            )
            differences = [compare(case, peer, file, options.repeats) for case in CASES]
    if not all(difference <= TOLERANCE for difference in differences):
        sys.exit(f"the iterates differ by more than {TOLERANCE}")


if __name__ == "__main__":
    main()
