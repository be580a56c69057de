"""Time rounds of the project next to the same rounds in plain torch, and fleets next to the same
runs one by one.

    pytest suites/bench/test_rounds.py --benchmark-json=rounds.json
    teleport-bench rounds --json rounds.json

pytest-benchmark gets the seconds of one round. Our tables divide them among the node-updates: the
minibatch gradients of the active nodes, each with its share of random choices, local step and
mixing, but without evaluations. Every case is checked before it is timed.

Users compare saved benchmarks by name, so a case whose work changes must get a new name.
"""

from __future__ import annotations

import functools
import itertools
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import batched_rivals
import floors
import module_rivals
import modules
import numpy as np
import pytest
import torch
from floors import Work
from modules_of_the_field import FIELD, FieldCase
from races import Races, Result, Results, entrant
from rivals import Loop, Products, Rival, Vmap, sgd_mix
from round_programs import Compressing, Ours, Program, RoundTimer, Runs, noise
from timing import Ratio, fastest, in_turns
from torch import Tensor

from teleport_bench import RunSpec
from teleport_bench.core.global_settings import default_settings
from teleport_bench.core.registry import ALGORITHMS, clear_component_caches
from teleport_bench.engine.groups import group
from teleport_bench.models import layers
from teleport_kernels.roofline import bytes_moved

pytestmark = pytest.mark.filterwarnings("ignore")  # torch warns about the plain code

MODELS: dict[str, dict[str, Any]] = {
    "logistic": {"model": "logistic", "data": "digits", "batch_size": 16},
    "mlp": {"model": {"name": "mlp", "hidden": [64]}, "data": "digits", "batch_size": 16},
    "lenet": {"model": "lenet", "data": "mnist5k", "batch_size": 32},
}
ACTIVE = 8
RIVALS: dict[str, type[Rival]] = {"loop": Loop, "vmap": Vmap}
METHODS = ("dsgd", "teleportation")
BASELINE = "baseline"
"""The kind of an entrant that our tables only show in the ratios of others."""
CHECKED = 2
"""Number of rounds after which the results are compared."""


@pytest.fixture(autouse=True)
def _same_precision() -> Iterator[None]:
    """Use the precision of runs for plain torch, whose convolutions round to TF32 on CUDA."""
    with default_settings():
        yield


@pytest.fixture(autouse=True)
def _small_products(scale: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if scale == "small":
        monkeypatch.setitem(floors.PRODUCTS, "cuda", ((256, 1),))
        monkeypatch.setitem(floors.PRODUCTS, "cpu", ((256, 1),))


class Timed:
    """The rounds of some programs, timed in turns.

    The first program sets the work of a round: one with other rows does its share of that. With
    `work`, each turn also measures the machine's rates, for the floor.
    """

    def __init__(
        self,
        programs: Mapping[str, Program],
        races: Races,
        device: torch.device,
        work: Work | None = None,
        rounds: int | None = None,
    ) -> None:
        self._programs = programs
        self._work = work
        rounds = 1 if races.is_brief else rounds
        self._timers = {
            who: RoundTimer(program, rounds, brief=races.is_brief)
            for who, program in programs.items()
        }
        probes = {"rates": functools.partial(floors.rates, work, device)} if work else {}
        self._samples = in_turns(probes | self._timers, races.turns)

    def per_update(self, who: str) -> list[float]:
        """Return the seconds of a node-update in each turn."""
        return [seconds / self._programs[who].rows for seconds in self._samples[who]]

    def ratio(self, name: str, who: str, other: str) -> dict[str, Any]:
        """Return one program's time for a node-update over another's, if both took part."""
        if who == other or not {who, other} <= self._programs.keys():
            return {}
        return Ratio.of(self.per_update(who), self.per_update(other)).facts(name)

    def result(self, who: str, spec: RunSpec, facts: dict[str, Any], rows: int = 0) -> Result:
        """Describe a program of a spec. rows: those of the whole round, if it only has a part."""
        program, problem = self._programs[who], spec.resolve().problem
        taken = self.per_update(who)
        common = {
            "method": spec.algorithm["name"],
            "nodes": spec.nodes,
            "active": spec.n_active,
            "runs": 1,
            "batch": getattr(problem, "batch_size", None),
            "params": problem.n_params,
            "who": who,
            "engine": program.engine,
            "rounds": self._timers[who].rounds,
            "rows": rows or program.rows,
            "updates_per_second": 1 / statistics.median(taken),
        }
        first = {key: facts[key] for key in ("kind", "model")}
        floor = {} if facts["kind"] == BASELINE else self._floor(taken)
        samples = [seconds * common["rows"] for seconds in taken]
        return Result(samples, first | common | floor | facts)

    def _floor(self, taken: list[float]) -> dict[str, Any]:
        """Compare the seconds of node-updates with their roofline bound."""
        if self._work is None:
            return {}
        rates = self._samples["rates"]
        rows = next(iter(self._programs.values())).rows
        bounds = [each.floor(self._work) / rows for each in rates]
        return {
            "operations": self._work.operations,
            "bytes": self._work.bytes,
            "matmul_gflop_per_s": statistics.median(each.operations for each in rates) / 1e9,
            "copy_gb_per_s": statistics.median(each.bytes for each in rates) / 1e9,
            "floor_updates_per_second": 1 / statistics.median(bounds),
            **Ratio.of(taken, bounds).facts("times_floor"),
        }


def work_of(spec: RunSpec, rows: int, op: str = "gossip_mix", more_bytes: int = 0) -> Work:
    """Return the work of a round, which at least reads and writes all parameters."""
    run = spec.resolve()
    moved = bytes_moved(op, rows, run.problem.n_params, 4, momentum=True)
    return Work(rows * run.problem.operations() * run.algorithm.local_steps, moved + more_bytes)


def checked(spec: RunSpec, device: torch.device) -> Ours:
    """Return the project's rounds, after comparing them with its rounds in torch."""
    ours = Ours(spec, device)
    wanted = Ours(spec, device, compiled=False).advance(CHECKED)[1]
    # of two nearly equal entries, a compressor may keep either
    torch.testing.assert_close(ours.advance(CHECKED)[1], wanted, rtol=1e-4, atol=1e-4)
    return ours


@functools.cache
def wide_mlp() -> dict[str, Any]:
    """Return an MLP 784-32-10 on random images. It has 25,450 parameters."""
    model = {"name": "mlp", "hidden": [32]}
    data = noise((1, 28, 28), 8192)
    return {"name": "classification", "model": model, "data": data, "batch_size": 32}


# ---- TELEPORTATION against D-SGD ------------------------------------------------------------


@pytest.mark.parametrize(
    ("graph", "n", "who"),
    [
        entrant(graph, n, who, group=f"round-{graph}-{n}", standard=True)
        for graph in ("ring", "exponential", "base-2")
        for n in (16, 64, 256)
        for who in METHODS
    ],
)
def test_methods(benchmark, races, graph, n, who, device, scale):
    """Time a round of D-SGD and one of TELEPORTATION with k = 16, on the same graph."""
    if scale == "small" and n > 16:
        pytest.skip("the small scale has at most 16 nodes")
    shared = {"nodes": n, "topology": graph, "problem": wide_mlp(), "lr": 0.001, "momentum": 0.9}

    def race(entrants: list[str]) -> Results:
        specs = {
            name: RunSpec(
                **shared, algorithm=name, active=n if name == "dsgd" else 16, rounds=CHECKED
            )
            for name in entrants
        }
        timed = Timed({name: checked(spec, device) for name, spec in specs.items()}, races, device)
        facts = {"kind": "graph", "model": "wide_mlp", "graph": graph}
        return {name: timed.result(name, spec, facts) for name, spec in specs.items()}

    races.enter(benchmark, who, race)


# ---- against plain torch --------------------------------------------------------------------


def cases() -> Iterator[Any]:
    """Yield the model, n, method and program of each case, the most important size first."""
    for n in (64, 16, 25, 256):
        models = MODELS if n != 25 else ("lenet",)
        for model, method, who in itertools.product(
            models, METHODS, ("compiled", "torch", *RIVALS)
        ):
            is_standard = (model, n) == ("mlp", 64) and who in ("compiled", "vmap")
            marks = {"rival": who in RIVALS, "standard": is_standard}
            yield entrant(model, n, method, who, group=f"round-{model}-{n}-{method}", **marks)


@pytest.mark.parametrize(("model", "n", "method", "who"), list(cases()))
def test_rounds(benchmark, races, model, n, method, who, device, scale):
    if scale == "small" and n > 16:
        pytest.skip("the small scale has at most 16 nodes")
    spec = task(model, n, method, CHECKED)
    kinds = RIVALS | {"compiled": Ours, "torch": functools.partial(Ours, compiled=False)}

    def race(entrants: list[str]) -> Results:
        programs = {
            name: kinds[name](spec, device) for name in dict.fromkeys(["compiled", *entrants])
        }
        if programs["compiled"].engine == "torch":  # there is no C++ compiler
            entrants = [name for name in entrants if name != "compiled"]
        start, wanted = exact(model, n, method, device)
        for name in entrants:
            agree(programs[name].advance(CHECKED)[1], wanted, start)
        if "compiled" in entrants and method == "teleportation":
            programs["dsgd"] = Ours(task(model, n, "dsgd", CHECKED), device)
        if "compiled" in entrants and model != "lenet":
            programs["products"] = Products(spec, device)

        timed = Timed(programs, races, device, work_of(spec, spec.n_active))
        results = {}
        for name in entrants:
            facts = {"kind": "rounds", "model": model} | timed.ratio("times_ours", name, "compiled")
            for other in ("dsgd", "products") if name == "compiled" else ():
                facts |= timed.ratio(f"times_{other}", name, other)
            results[name] = timed.result(name, spec, facts)
        return results

    races.enter(benchmark, who, race)


def task(model: str, n: int, method: str, rounds: int) -> RunSpec:
    return RunSpec(
        algorithm=method,
        nodes=n,
        active=ACTIVE if method == "teleportation" else None,
        topology="ring",
        problem={"name": "classification", **MODELS[model]},
        lr=0.05,
        rounds=rounds,
    )


def exact(model: str, n: int, method: str, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the initial parameters, (P,), and the tokens, (rows, P), by the loop in float64."""
    loop = Loop(task(model, n, method, CHECKED), device, torch.float64)
    return loop.start, loop.advance(CHECKED)[1]


def agree(found: Tensor, wanted: Tensor, start: Tensor) -> None:
    """Check that both are equal up to the rounding of float32.

    Most rows: a step and a mix of three rows round seven times, each by at most 2^-24 of the value.
    Gradients lose more, but a step changes parameters by about a hundredth. Other rows: a unit that
    is within rounding of a ReLU's kink may fall to either side. This changes a row's gradient by
    one of 16 samples x 32 units, about 2^-4.5 of its norm, or 2^-6 of the norm of eight rows. In
    two rounds on a ring it reaches five of eight rows, so that at least a quarter stays equal. A
    wrong sample would change its row by 2^-4.
    """
    rounding = CHECKED * 7 * 2**-24 * wanted.norm(dim=1)
    assert found.shape == wanted.shape
    error = found.double() - wanted
    assert (error.norm(dim=1) <= rounding).double().mean() >= 0.25
    assert error.norm() <= 2**-5 * (wanted - start).norm()


# ---- fleets ---------------------------------------------------------------------------------


class Series(NamedTuple):
    """The runs of a study, step sizes x seeds."""

    settings: dict[str, Any]
    lr: Sequence[float]
    seeds: int
    rounds: int
    every: int
    """One by one, only every so many runs are timed."""


FLEETS = {
    "quadratic": Series(
        {"nodes": 25, "problem": {"name": "quadratic", "dim": 50}},
        np.geomspace(1e-3, 1, 13).tolist(),
        seeds=5,
        rounds=1000,
        every=7,
    ),
    "lenet": Series(
        {"nodes": 8, "problem": {"name": "classification", **MODELS["lenet"]}},
        [0.05],
        seeds=4,
        rounds=64,
        every=1,
    ),
}


@pytest.mark.parametrize(
    ("name", "who"),
    [
        entrant(name, who, group=f"fleet-{name}")
        for name in FLEETS
        for who in ("fleet", "one by one", "one by one in torch")
    ],
)
def test_fleet(benchmark, races, name, who, device):
    """Time a round of all runs of a study."""
    series = FLEETS[name]
    specs = [
        RunSpec(algorithm="dsgd", lr=lr, seed=seed, rounds=CHECKED, **series.settings)
        for lr in series.lr
        for seed in range(series.seeds)
    ]
    nodes, some = specs[0].nodes, specs[:: series.every]

    def race(entrants: list[str]) -> Results:
        fleet = Runs(group(specs), device)
        if fleet.engine == "torch":
            pytest.skip("no C++ compiler, so nothing to measure")
        wanted = fleet.advance(CHECKED)[1].double().unflatten(0, (len(specs), nodes))
        wanted = wanted[:: series.every].flatten(0, 1)
        start = torch.stack([fleet.problem.initial(spec.seed) for spec in some])
        start = start.repeat_interleave(nodes, 0).double()
        programs = {"fleet": fleet}
        for each in (each for each in entrants if each != "fleet"):
            programs[each] = Runs([[spec] for spec in some], device, compiled="torch" not in each)
            agree(programs[each].advance(CHECKED)[1], wanted, start)

        matrices = getattr(fleet.problem, "hessian", torch.empty(0)).nbytes
        work = work_of(specs[0], fleet.rows, more_bytes=matrices)
        timed = Timed(programs, races, device, work, series.rounds)
        facts = {"kind": "fleet", "model": name, "runs": len(specs)}
        ratios = {each: timed.ratio("times_ours", each, "fleet") for each in entrants}
        return {
            each: timed.result(each, specs[0], facts | ratios[each], fleet.rows)
            for each in entrants
        }

    races.enter(benchmark, who, race)


# ---- other algorithms -----------------------------------------------------------------------

PROBLEMS: dict[str, dict[str, Any]] = {
    "mlp": {"name": "classification", **MODELS["mlp"]},
    # a gradient takes three operations per parameter, so that mixing takes most of the time
    "curvature": {"name": "quadratic", "family": "curvature", "dim": 5000, "sigma2": 0},
}
VARIANTS: dict[str, dict[str, Any]] = {
    "D-SGD with clipping": {"clip": 1.0},
    "D-SGD with momentum": {"momentum": 0.9},
    "D-SGD with momentum and clipping": {"momentum": 0.9, "clip": 1.0},
    "TELEPORTATION with clipping": {"algorithm": "teleportation", "active": "all", "clip": 1.0},
    "Exact diffusion": {"algorithm": "exact_diffusion"},
    "Gradient tracking": {"algorithm": "gradient_tracking"},
    "Momentum Tracking": {"algorithm": "momentum_tracking", "momentum": 0.9},
    "CHOCO-SGD with top-k": {"algorithm": {"name": "choco_sgd", "compressor": "top_k"}},
    "DeepSqueeze with top-k": {"algorithm": {"name": "deep_squeeze", "compressor": "top_k"}},
}
"""The methods that are run most. They train the `wide_mlp`, against D-SGD without momentum."""
FEW = ("choco_sgd", "gradient_tracking", "teleportation", "D-SGD with clipping")


def algorithms() -> Iterator[Any]:
    """Yield the name, the model and the program of each case."""
    others = [name for name in ALGORITHMS.names() if name != "dsgd"]
    for name, model in (
        *itertools.product(others, PROBLEMS),
        *itertools.product(VARIANTS, ["wide_mlp"]),
    ):
        case = f"{name}-{model}"
        yield entrant(name, model, "compiled", group=f"algorithm-{case}", name=case)
        yield entrant(name, model, "dsgd", group=f"algorithm-{case}")


def with_baseline(name: str, model: str) -> tuple[RunSpec, RunSpec]:
    """Return the run of an algorithm or a variant, and that of D-SGD with which it is compared."""
    dsgd = {"algorithm": "dsgd", "rounds": CHECKED}
    if name in VARIANTS:
        dsgd |= {"nodes": 32, "problem": wide_mlp(), "lr": 0.001}
        return RunSpec(**dsgd | VARIANTS[name]), RunSpec(**dsgd)
    kind = ALGORITHMS[name].component
    dsgd |= {"nodes": 16, "problem": PROBLEMS[model], "momentum": 0.9 if kind.momentum else 0.0}
    dsgd["lr"] = 1e-4 if name == "slowmo" else 0.01  # with two momenta it would diverge
    own = {"algorithm": name, "active": ACTIVE if kind.partial_participation else None}
    return RunSpec(**dsgd | own), RunSpec(**dsgd)


@pytest.mark.parametrize(("name", "model", "who"), list(algorithms()))
def test_algorithms(benchmark, races, name, model, who, device, scale):
    """Time a round of every algorithm, and one of D-SGD."""
    if scale == "small" and name not in FEW:
        pytest.skip("the small scale has only a few algorithms")
    spec, dsgd = with_baseline(name, model)
    method = spec.resolve().algorithm

    def race(_: list[str]) -> Results:
        ours = checked(spec, device)
        if ours.engine == "torch":
            pytest.skip("no C++ compiler, so nothing to measure")
        programs: dict[str, Program] = {"compiled": ours, "dsgd": Ours(dsgd, device)}
        if method.compressor is not None and device.type == "cpu":  # it is timed alone in C++
            programs["compressor"] = Compressing(method.compressor, ours.advance(CHECKED)[1])
        timed = Timed(programs, races, device, work_of(spec, ours.rows))
        case = {"model": model, "method": name if name in VARIANTS else method.label}
        facts = {
            "kind": "algorithm",
            "tensors": len(spec.resolve().step_facts.calls.of(1).gossips),
            "local_steps": method.local_steps,
            **timed.ratio("times_dsgd", "compiled", "dsgd"),
            **timed.ratio("times_compressor", "compiled", "compressor"),
        }
        return {
            "compiled": timed.result("compiled", spec, case | facts),
            "dsgd": timed.result("dsgd", dsgd, case | {"kind": BASELINE}),
        }

    races.enter(benchmark, who, race)


# ---- a user's modules -----------------------------------------------------------------------

QUICK_MODULES = ("class", "dropout", "softplus", "gru", "lstm", "gpt", "MLP 784-100-10")
"""The modules of the small scale."""
COMPILING = "compile = true"
PLAIN = {
    "loop": module_rivals.Loop,
    "vmap": module_rivals.Vmap,
    "flat loop": module_rivals.FlatLoop,
    "flat loop in channels_last": module_rivals.ChannelsLastLoop,
    "batched layers": batched_rivals.BatchedClassifier,
    "batched transformer": batched_rivals.BatchedGPT,
}
"""The plain alternatives. The entrant "best" is the fastest of them."""


def module_cases() -> Iterator[Any]:
    """Yield the module and the program of each case."""
    for name in (*modules.MODULES, *FIELD):
        case = functools.partial(entrant, name, group=f"module-{name}")
        prefix = f"field-{name}" if name in FIELD else name
        yield case("default", name=f"{prefix}-default")
        if name in ("softplus", "gpt"):
            yield case(COMPILING, compiles=True)
        for who in ("best",) if name in FIELD else ("loop", "vmap", "best"):
            yield case(who, name=f"{prefix}-{who}", rival=True)


@pytest.mark.parametrize(("name", "who"), list(module_cases()))
def test_modules(benchmark, races, name, who, device, scale):
    """Time rounds of a user's module next to the ways in which plain torch trains many of them."""
    if scale == "small" and (name not in QUICK_MODULES or who == COMPILING):
        pytest.skip("the small scale has few modules, and compiles nothing")
    case = (modules.MODULES | FIELD)[name]

    def race(entrants: list[str]) -> Results:
        torch.compiler.reset()
        clear_component_caches()
        spec = case.spec()
        ours = {"default": Ours(spec, device)}
        if COMPILING in entrants and scale != "small":
            ours[COMPILING] = Ours(case.spec(compile=True), device)
        wanted = [*PLAIN] if "best" in entrants else [each for each in entrants if each in PLAIN]
        plain = checked_alternatives(spec, case, ours, wanted, device)
        programs = ours | {each: plain[each] for each in entrants if each in plain}
        best = None
        if "best" in entrants:
            rounds = 1 if races.is_brief else None
            best, _ = fastest({each: RoundTimer(plain[each], rounds) for each in plain}, turns=2)
            programs["best"] = plain[best]

        timed = Timed(programs, races, device)  # no floor: the operations of a module are not known
        baseline = {"kind": BASELINE, "model": name}
        results = {each: timed.result(each, spec, baseline) for each in programs.keys() - ours}
        for each, program in ours.items():
            facts = {"kind": "module", "model": name, "as_long_run": True, "best": best}
            facts["backend"] = program.describe_gradients()
            for rival in ("loop", "vmap", "best"):
                facts |= timed.ratio(f"over_{rival}", rival, each)
            results[each] = timed.result(each, spec, facts)
        return results

    races.enter(benchmark, who, race)


def checked_alternatives(
    spec: RunSpec, case: Any, ours: Mapping[str, Ours], names: Sequence[str], device: torch.device
) -> dict[str, Program]:
    """Check our rounds against the loop, and return the named alternatives that can train too."""
    loop = module_rivals.Loop(spec, case.make, device)
    loop.seeded = loop.fleet.draws
    expected = loop.advance(CHECKED)[1]
    tolerance = 2**-7 * (expected - loop.start).norm()
    if isinstance(case, FieldCase):  # they are deep and take tiny steps: the bounds of `agree`
        tolerance = 4 * tolerance + CHECKED * 7 * 2**-24 * expected.norm()
    for program in ours.values():
        assert (loop.in_order(program.advance(CHECKED)[1]) - expected).norm() <= tolerance
    alternatives = {}
    for name in names:
        rival = PLAIN[name](spec, case.make, device)
        try:
            difference = (rival.advance(CHECKED)[1] - expected).norm()
        except RuntimeError:  # vmap lacks an operation, or the rival is for other models
            continue
        assert loop.fleet.draws or difference <= tolerance, name  # its dropout has other masks
        alternatives[name] = rival
    return alternatives


# ---- large models on a GPU ------------------------------------------------------------------

WAYS: dict[str, dict[str, Any]] = {
    "graph": {},
    "one by one": {},
    "mixed by torch": {},
    "row by row": {"GROUPED": ()},
    "tf32": {"precision": "tf32"},
    "bf16": {"precision": "bf16"},
}
"""Variants of a round on a device: settings of a run, and names in models/layers.py."""


@pytest.mark.parametrize(
    ("model", "who"),
    [  # the variants change globals and fill a device, so they cannot take turns
        entrant(model, who, group=f"model-{model}-{who}", rival=who == "mixed by torch")
        for model in ("lenet", "vgg11", "resnet20")
        for who in WAYS
    ],
)
def test_models(benchmark, races, model, who, device, scale, monkeypatch):
    """Time rounds of large models on a device, and compare their parameters with the CPU's."""
    small = scale == "small"
    plain = "graph", "one by one", "mixed by torch"
    if device.type == "cpu" and not (small and model == "lenet" and who in plain):
        pytest.skip("this variant needs a GPU")
    settings = dict(WAYS[who])
    for name in settings.keys() & vars(layers).keys():
        monkeypatch.setattr(layers, name, settings.pop(name))
    spec = of_images(model, small, **settings)
    if who == "mixed by torch":
        monkeypatch.setattr("teleport_kernels.sgd_mix", sgd_mix)
    in_torch = who == "one by one" or (who == "mixed by torch" and device.type == "cpu")
    me = Ours(spec, device, compiled=not in_torch)
    start, wanted = on_the_cpu(model, small)
    found = me.advance(CHECKED)[1].cpu()
    difference = float((found - wanted).norm() / (wanted - start).norm())
    assert difference < 0.25, "more than rounding explains, even in bfloat16"

    timed = Timed({who: me}, races, device, work_of(spec, me.rows, "sgd_mix"))
    facts = {"kind": "model", "model": model, "difference": difference}
    races.enter(benchmark, who, lambda _: {who: timed.result(who, spec, facts)})


def of_images(model: str, small: bool, **settings: Any) -> RunSpec:
    data = noise((1, 28, 28) if model == "lenet" else (3, 32, 32))
    problem = {"name": "classification", "model": model, "data": data}
    problem["batch_size"] = 2 if small else 32
    how = {"nodes": ACTIVE, "momentum": 0.9, "lr": 0.01, "rounds": CHECKED}
    return RunSpec(algorithm="dsgd", problem=problem, **how | settings)


@functools.lru_cache(maxsize=1)
def on_the_cpu(model: str, small: bool) -> tuple[Tensor, Tensor]:
    """Return the initial parameters, (P,), and the tokens, (rows, P), by torch on the CPU."""
    fleet = Ours(of_images(model, small), torch.device("cpu"), compiled=False)
    wanted = fleet.advance(CHECKED)[1]
    return fleet.initial, wanted
