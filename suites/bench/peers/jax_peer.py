"""Run D-SGD and TELEPORTATION here and in JAX, and compare the CPU time.

    pip install -e '.[jax]'
    python suites/bench/peers/jax_peer.py

The JAX programs use `jit`, `vmap` over the learning rates, and `scan` over the rounds. Each case
takes the fastest of their forms of the gossip and of the gradient. Both sides mix on a ring in
float32, on one thread, and take turns. Where nothing is random they get the same data, and the
program fails unless their final models agree.

Our time is that of a whole `tb.run_fleet`, with validation and two evaluations. JAX only trains.
"""

from __future__ import annotations

import os

os.environ |= {  # before the libraries are imported
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "XLA_FLAGS": "--xla_cpu_multi_thread_eigen=false intra_op_parallelism_threads=1",
    "JAX_PLATFORMS": "cpu",
}

import argparse
import functools
import itertools
import statistics
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import convex_peers
import jax
import jax.numpy as jnp
import numpy as np
import torch
from tabulate import tabulate

import teleport_bench as tb

sys.path.append(str(Path(__file__).parents[1]))
from timing import Ratio, Turns, cpu_timer, fastest, in_turns, timed

Array = jax.Array
Gradient = Callable[[Any, Any, Any], Any]
"""Takes the models, their nodes (None for all in order), and the round's noise or batches."""

N_PAIRS = 7
QUADRATIC = {"name": "quadratic", "family": "regression", "dim": 32, "mu": 0.001, "zeta2": 100.0}
QUADRATIC["draw_optimum"] = False  # the code in JAX has its minimum at the origin
MLP = {"name": "mlp", "hidden": [32]}
BATCH_SIZE = 16


class Case(NamedTuple):
    """One row of the comparison."""

    title: str
    spec: tb.RunSpec
    n_rates: int
    """The number of learning rates, which are run together."""

    @property
    def rates(self) -> list[float]:
        """The learning rates."""
        return np.linspace(0.05, 0.01, self.n_rates).tolist()


class JaxProblem(NamedTuple):
    """A problem as JAX gets it."""

    start: Any
    """The parameters of one model."""
    gradients: list[Gradient]
    """The forms of its gradient, of which the fastest counts."""
    draw: Callable[[Array, tuple[int, int]], Array] | None = None
    """Draws noise or batches for (rounds, models); None if nothing is random."""


def list_cases(folder: Path) -> list[Case]:
    """Return the cases, and write their samples into a folder."""

    def spec(problem: Any, rounds: int, nodes: int = 32, **settings: Any) -> tb.RunSpec:
        settings = {"algorithm": "dsgd", "lr": 0.05, "eval_every": rounds} | settings
        return tb.RunSpec(problem=problem, nodes=nodes, rounds=rounds, **settings)

    samples = convex_peers.Case("logistic_regression", "dsgd", nodes=32, samples=44)
    logistic = convex_peers.build_spec(samples, folder).problem
    images = {"name": "classification", "model": MLP, "data": "mnist5k", "eval_samples": 64}
    teleporting = {"algorithm": "teleportation", "nodes": 256, "active": 8}
    return [
        Case("D-SGD, quadratic with noise", spec(QUADRATIC, 500), 32),
        Case("D-SGD, quadratic without noise", spec(QUADRATIC | {"sigma2": 0.0}, 5000), 1),
        Case("D-SGD, logistic regression", spec(logistic, 500), 16),
        Case("TELEPORTATION, quadratic with noise", spec(QUADRATIC, 5000, **teleporting), 1),
        Case("TELEPORTATION, quadratic with noise", spec(QUADRATIC, 2000, **teleporting), 16),
        Case("D-SGD, MLP 784-32-10", spec(images | {"batch_size": BATCH_SIZE}, 200), 1),
    ]


def as_jax(values: Any) -> Array:
    """Convert numbers to float32."""
    return jnp.asarray(np.asarray(values), jnp.float32)


def at(nodes: Array | None, values: Array) -> Array:
    """Select the entries of some nodes, or all."""
    return values if nodes is None else values[nodes]


def quadratic_in_jax(run: Any, start: Array) -> JaxProblem:
    """Return the quadratics of a run, whose minimum is at the origin."""
    world = run.problem.world(run.spec.seed, run.spec.nodes)
    hessians, slopes = as_jax(world.hessian), as_jax(world.v)
    scale = (run.problem.sigma2 / len(start)) ** 0.5

    def gradient(product: Any, x: Array, nodes: Array | None, noise: Array | None) -> Array:
        exact = product(at(nodes, hessians), x) + at(nodes, slopes)
        return exact if noise is None else exact + noise

    def draw(key: Array, shape: tuple[int, int]) -> Array:
        return scale * jax.random.normal(key, (*shape, len(start)))

    products = functools.partial(jnp.einsum, "nij,nj->ni"), lambda h, x: (h * x[:, None]).sum(-1)
    gradients = [functools.partial(gradient, product) for product in products]
    return JaxProblem(start, gradients, draw if scale else None)


def logistic_in_jax(run: Any, start: Array) -> JaxProblem:
    """Return the logistic regression of a run, with exact gradients."""
    shards = run.problem.shards(run.spec.seed, run.spec.nodes)
    inputs, targets = run.problem.train
    dense = inputs if isinstance(inputs, np.ndarray) else inputs.toarray()
    samples = as_jax(dense[shards]), as_jax(targets[shards])

    def loss(w: Array, a: Array, b: Array) -> Array:
        return jax.nn.softplus(-b * (a @ w)).mean() + convex_peers.L2 / 2 * w @ w

    return JaxProblem(start, [lambda x, *_: jax.vmap(jax.grad(loss))(x, *samples)])


def mlp_in_jax(n_nodes: int) -> JaxProblem:
    """Return an MLP like ours, on random images of the size and number of MNIST-5k's."""
    rng = np.random.default_rng(0)
    images, labels = as_jax(rng.standard_normal((3600, 784))), jnp.asarray(rng.choice(10, 3600))
    shapes = itertools.pairwise([784, *MLP["hidden"], 10])
    start = [(as_jax(rng.standard_normal(s) / s[0] ** 0.5), jnp.zeros(s[1])) for s in shapes]
    shard_size = len(images) // n_nodes
    first_samples = shard_size * jnp.arange(n_nodes)[:, None]

    @jax.grad
    def gradient(layers: Any, batch: Array) -> Array:
        (w, b), (v, c) = layers
        scores = jax.nn.log_softmax(jax.nn.relu(images[batch] @ w + b) @ v + c)
        return -jnp.take_along_axis(scores, labels[batch][:, None], 1).mean()

    def draw(key: Array, shape: tuple[int, int]) -> Array:
        return first_samples + jax.random.randint(key, (*shape, BATCH_SIZE), 0, shard_size)

    gradients: list[Gradient] = [
        lambda x, _, batches: jax.vmap(gradient)(x, batches),
        lambda x, _, batches: jax.lax.map(lambda pair: gradient(*pair), (x, batches)),
    ]
    return JaxProblem(start, gradients, draw)


def problem_in_jax(spec: tb.RunSpec) -> JaxProblem:
    """Return the problem of a run."""
    if spec.problem["name"] == "classification":
        return mlp_in_jax(spec.nodes)
    run = spec.resolve()
    start = as_jax(run.problem.fleet([run.member], torch.device("cpu")).initial(spec.seed))
    return (quadratic_in_jax if spec.problem["name"] == "quadratic" else logistic_in_jax)(
        run, start
    )


def forms_of_gossip(k: int) -> list[Callable[[Array], Array]]:
    """Return the ways to mix k models on a ring."""
    before, after = (np.roll(np.arange(k), shift) for shift in (1, -1))
    matrix = as_jax((np.eye(k) + np.eye(k)[before] + np.eye(k)[after]) / 3)
    return [
        lambda y: (y + jnp.roll(y, 1, 0) + jnp.roll(y, -1, 0)) / 3,
        lambda y: (y + y[before] + y[after]) / 3,
        lambda y: jnp.tensordot(matrix, y, 1),
    ]


def jax_program(
    case: Case, problem: JaxProblem, gradient: Gradient, gossip: Callable[[Array], Array]
) -> Callable[[], Any]:
    """Return a function that trains with all learning rates. Its first call compiles it."""
    n, k, rounds = case.spec.nodes, case.spec.n_active, case.spec.rounds
    rng = np.random.default_rng(0)

    def train(lr: Array, key: Array, active: Array | None) -> Any:
        def step(x: Any, choices: Any) -> tuple[Any, None]:
            return jax.tree.map(lambda p, g: gossip(p - lr * g), x, gradient(x, *choices)), None

        models = jax.tree.map(lambda p: jnp.broadcast_to(p, (k, *p.shape)), problem.start)
        drawn = problem.draw(key, (rounds, k)) if problem.draw else None
        return jax.lax.scan(step, models, (active, drawn), length=rounds)[0]

    is_lone = case.n_rates == 1
    compiled = jax.jit(train if is_lone else jax.vmap(train, (0, None, None)))
    rates = as_jax(case.rates[0] if is_lone else case.rates)

    def call() -> Any:
        # NumPy draws the active nodes, since sorting in XLA would be slower.
        active = np.argpartition(rng.random((rounds, n)), k)[:, :k] if k < n else None
        return jax.block_until_ready(compiled(rates, jax.random.key(0), active))

    return call


def compare(case: Case) -> list[str]:
    """Time a case on both sides, and return its row of the table."""
    spec = case.spec
    specs = [spec.varied(lr=lr) for lr in case.rates]
    ours = functools.partial(tb.run_fleet, specs, "cpu")
    record, *_ = ours(keep="rows")
    assert record.status == "finished", record.error

    problem = problem_in_jax(spec)
    forms = itertools.product(problem.gradients, forms_of_gossip(spec.n_active))
    programs = [jax_program(case, problem, *form) for form in forms]
    first_calls = {program: timed(program)[0] for program in programs}
    best, _ = fastest({program: cpu_timer(program) for program in programs}, turns=1)
    if problem.draw is None:
        models = np.stack([record.state_dict(row)["x"] for row in range(spec.nodes)])
        theirs = np.asarray(best()).reshape(-1, *models.shape)[0]
        np.testing.assert_allclose(theirs, models, atol=1e-4 * np.abs(models).max())

    times = in_turns({"ours": cpu_timer(ours), "JAX": cpu_timer(best)}, Turns(N_PAIRS))
    our_time = statistics.median(times["ours"])
    lead = Ratio.of(times["JAX"], times["ours"]).median
    sizes = (f"{size:,}" for size in (spec.nodes, spec.rounds, case.n_rates))
    ratios = (f"{ratio:.2g}" for ratio in (lead, first_calls[best] / our_time))
    return [case.title, *sizes, f"{our_time * 1e3:.0f} ms", *ratios]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("name", nargs="?", default="", help="a part of the names of some cases")
    name = parser.parse_args().name
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        rows = [compare(case) for case in list_cases(Path(folder)) if name in case.title]
    heads = ["case", "nodes", "rounds", "learning rates", "our time"]
    heads += ["compiled JAX over ours", "JAX with its compilation over ours"]
    print(tabulate(rows, heads, "github", disable_numparse=True))
    print(f"JAX {jax.__version__}")


if __name__ == "__main__":
    main()
