"""Corrections of this package that change results, and the stored records that each affects.

A record has the number of the last correction that its code contained (`made.code.corrections`).
To add a correction, append it to `CORRECTIONS`, `CLOCK_CORRECTIONS` or `FILE_CORRECTIONS` with the
next number. It is also asked about checkpoints, as records without curves. If it cannot tell from
those, the run resumes and keeps its earlier number, so that it is judged when it has finished.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from teleport_bench.algorithms import Algorithm
from teleport_bench.algorithms.client_sampling import Samples
from teleport_bench.algorithms.origin import is_built_in
from teleport_bench.conditions.faults import Away, draw_absence
from teleport_bench.conditions.outages import Law
from teleport_bench.conditions.recovery import can_recover
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS, component_cache, used_versions
from teleport_bench.core.seeds import BLOCK
from teleport_bench.record import network_faults, partition_faults
from teleport_bench.record.checkpoint import EVERY
from teleport_bench.record.records import has_one_scale
from teleport_bench.record.schema import Record
from teleport_bench.spec.checks import check_declared_values
from teleport_bench.spec.components import build_algorithm
from teleport_bench.spec.run import RunSpec, canonical
from teleport_bench.steps.calls import CallsByRound, RoundCalls
from teleport_bench.steps.rehearsal import PROBED_ROUNDS

NEAR_MINIMUM = 1e-3
"""An earlier rounding error of up to 1e-5 changes a result by a percent or more if the run's gap to
the minimum is below this value.
"""

MANY_ROWS = 10_000
"""With at least this many models, earlier code that summed them in float32 was off by about 1e-4 or
more.
"""

EARLIER_MODELS = ("logistic", "mlp", "lenet", "resnet20", "vgg11", "gpt")
"""The built-in models that existed before correction 2. That correction affects none of them."""

ALWAYS_DRAW = ("fedavg", "teleportation_ahead", "teleportation_compressed")
"""The algorithms that draw their active nodes even if all are active, and have no option for it."""


ONE_HOP_SINCE = 8
"""The number of corrections since which a record counts the bytes of the one-hop teleport."""


class Correction(NamedTuple):
    """A fault of earlier code that changed results, and has been corrected."""

    number: int
    """The serial number of the correction. Records store the latest number that their code had."""
    fault: str
    """What earlier code did wrong. It completes the warning "Some runs were made by earlier rules,
    by which ...".
    """
    affects: Callable[[Record], bool]
    """Tells whether the fault may have changed a record of earlier code by more than rounding."""


class ClockCorrection(NamedTuple):
    """A `Correction` of simulated time, which only affects the runs that a network has decided."""

    number: int
    fault: str
    affects: Callable[[Record, Mapping[str, Any]], bool]
    """Takes a record and the settings of that network."""


def _is_before_numbers(record: Record) -> bool:
    """Whether a record predates the corrections of December 21, 2026, which were not numbered."""
    version = re.match(
        r"(\d+)\.(\d+)\.?(\d*)\.?(?:dev(\d+))?", record.made.code.get("version") or ""
    )
    numbers = tuple(int(part or 0) for part in version.groups()) if version else ()
    return numbers < (0, 2, 1, 965) or record.made.date < "2026-12-21T05:50"


def _has_unequal_weights(record: Record) -> bool:
    """Whether the nodes of a recorded run had different weights in the objective."""
    partition = record.spec["problem"].get("partition", {})
    return partition.get("weights") == "samples" and "shard_sizes" in record.problem


def _counts_byzantine_models(record: Record) -> bool:
    return bool(record.spec.get("byzantine")) and _is_before_numbers(record)


def _weights_adamw_wrongly(record: Record) -> bool:
    adamw = record.spec.get("optimizer", {}).get("name") == "adamw"
    return adamw and _has_unequal_weights(record) and _is_before_numbers(record)


def _reaches_target_early(record: Record) -> bool:
    return record.reached_at is not None and record.spec["stop"]["window"] > 1


def _drifts(record: Record) -> bool:
    name = record.spec["algorithm"]["name"]
    if name in ("allreduce", "choco_sgd", "dcd"):  # their error only shows near a minimum
        return min(record.curves.get("objective_gap") or [math.inf]) < NEAR_MINIMUM
    return name in ("d2", "exact_diffusion", "gradient_tracking")


def _sums_many_rows(record: Record) -> bool:
    return bool(record.spec["active"] >= MANY_ROWS)


def _measures_another_objective(record: Record) -> bool:
    """Whether earlier code measured the gap or gradient norm of a function other than the run's."""
    spec = record.spec
    facts: dict[str, Any] = dict(record.problem)
    is_sgd = spec.get("optimizer", {}).get("name", "sgd") == "sgd"
    if "objective_gap" in record.curves:
        return bool(spec["problem"]["name"] == "quadratic" and spec["weight_decay"] and is_sgd)
    if "gradient_norm2" not in record.curves or "shard_size" not in facts:
        return False
    if spec["weight_decay"] > 0 and not is_sgd:
        return True
    partition = spec["problem"]["partition"]
    if "shard_sizes" in facts:
        return bool(partition.get("weights") == "nodes")
    used = facts["shard_size"] * spec["nodes"]
    return bool(partition["name"] == "overlapping" or used < facts["data"]["train"])


def _averages_over_batches(record: Record) -> bool:
    """Whether a loss or metric may not be a plain mean over the samples."""
    problem = record.spec["problem"]
    if problem["name"] != "supervised":
        return False
    if "own_metrics" in problem or problem["loss"]["name"] == "given":
        return True
    # a record does not say whether sequences of targets were padded
    sequences = problem["loss"]["name"] != "mse" and "label_histogram" not in record.problem
    return sequences and problem["data"]["name"] not in ("text", "kjv")


def _diverges_by_a_metric(record: Record) -> bool:
    """Whether earlier code may have called the run diverged because of a metric's value."""
    problem = record.spec["problem"]
    may_overflow = "perplexity" in problem.get("metrics", ())
    is_plugin = problem["name"] not in ("quadratic", "classification", "supervised")
    return record.status == "diverged" and (may_overflow or is_plugin)


def _weights_local_gradients(record: Record) -> bool:
    """Whether earlier code applied node weights to each gradient, not to the whole movement."""
    spec = record.spec
    method = record.spec["algorithm"]
    if not _has_unequal_weights(record):
        return False
    several_steps: bool = method.get("local_steps", 1) > 1
    if method["name"] == "fedavg":
        return several_steps or spec["active"] < spec["nodes"]
    has_buffer = spec["momentum"] > 0 or "optimizer" in spec
    buffer_travels = method.get("holders") == "uniform" and "momentum_buffer" not in method
    return several_steps and not (has_buffer and buffer_travels)


def _holds_out_whole_clients(record: Record) -> bool:
    data = record.spec["problem"].get("data")
    is_text = isinstance(data, dict) and data.get("name") == "text"
    return is_text and bool(data.get("client")) and not data.get("label")


def _has_periodic_graph(record: Record) -> bool:
    """Whether the run's `equi_static` graph was periodic, which earlier code did not reject."""
    graph = record.spec["topology"]
    n = record.spec["active"]
    if graph["name"] != "equi_static" or n <= 2:
        return False
    seed = record.spec["seed"] if graph.get("seed") is None else graph["seed"]
    random = np.random.default_rng(seed)
    # Repeat the draw of the earlier code, which only required a connected graph.
    shifts = [0] * (graph.get("degree") or (n - 1).bit_length())
    while math.gcd(n, *shifts) != 1:
        shifts = random.integers(1, n, size=len(shifts)).tolist()
    return len(shifts) > 1 and math.gcd(n, *(shift - shifts[0] for shift in shifts)) != 1


def _trains_a_users_module(record: Record) -> bool:
    """Whether torch computed a user's module. A record does not say which layers that had."""
    model = record.spec["problem"].get("model")
    if record.spec["problem"]["name"] not in ("classification", "supervised"):
        return False
    return model["name"] not in EARLIER_MODELS and record.made.engine != "compiled"


def _may_predict_its_inputs(record: Record) -> bool:
    """Whether a user's data may have labels that equal the inputs of a language model."""
    problem = record.spec["problem"]
    is_language = problem["name"] == "supervised" and problem["loss"]["name"] == "next_token"
    return is_language and problem["data"]["name"] not in ("text", "kjv")


def _replays_a_component_of_the_user(record: Record) -> bool:
    """Whether the run used CUDA graphs with a user's component, which they may have frozen."""
    settings = record.spec["algorithm"], record.spec.get("optimizer", {}), record.spec["problem"]
    is_given = any(setting.get("name") == "given" for setting in settings)
    return record.made.engine == "graph" and (is_given or bool(record.made.code.get("plugins")))


def _starts_from_a_digest(record: Record) -> bool:
    """Whether the model is from `from_module`. A record does not say if a function had built it."""
    model = record.spec["problem"].get("model")
    return isinstance(model, dict) and model.get("name") == "given"


def _calls_a_users_function(record: Record) -> bool:
    """Whether the module, loss or a metric is a user's. A record does not say what they did."""
    problem = record.spec["problem"]
    if problem["name"] not in ("classification", "supervised"):
        return False
    loss = problem.get("loss", {"name": "cross_entropy"})["name"]
    metrics = set(problem.get("metrics", ()))
    return (
        problem["model"]["name"] not in (*EARLIER_MODELS, "pretrained")
        or loss not in ("cross_entropy", "next_token", "mse")
        or not metrics <= {"loss", "accuracy", "mae", "rmse", "perplexity"}
    )


def _rounds_made(record: Record) -> int:
    """Return the rounds that a run made before it ended, reached its target or diverged."""
    evaluated = record.curves.get("rounds") or [record.spec["rounds"]]
    return max(int(evaluated[-1]), record.diverged_at or 0, record.reached_at or 0)


def _repeats_outages(record: Record) -> bool:
    """Whether a run used outages of nodes or links from beyond the rounds that were repeated."""
    spec = record.spec
    rounds = _rounds_made(record)
    faults = filter(None, (spec.get("away"), spec.get("bursts")))
    if any(rounds > Law(fault["share"], fault["spell"]).opening for fault in faults):
        return True
    method = spec["algorithm"]
    may_draw_nodes = spec["active"] < spec["nodes"] or method.get("holders") == "uniform"
    if not (spec.get("away") and rounds and (may_draw_nodes or method["name"] in ALWAYS_DRAW)):
        return False
    # If too few nodes are present, those that return first are drawn, which looks ahead.
    away = Away(**spec["away"])
    among = (spec.get("share") or {}).get("among", spec["active"])
    block, last = divmod(rounds - 1, BLOCK)
    waits = draw_absence(away, spec["seed"], spec["nodes"], range(block, block + 1), among)[last]
    return rounds - 1 + int(np.sort(waits)[among - 1]) >= away.period


def _repeats_samples(record: Record) -> bool:
    """Whether a run sampled clients for more rounds than earlier code drew."""
    method = record.spec["algorithm"]
    n = record.spec["nodes"]
    if method["name"] not in ("client_sampling", "scaffold") or (method.get("sampled") or n) >= n:
        return False
    return _rounds_made(record) > BLOCK * Samples(n, method["sampled"], 0).first_blocks


def _data_name(record: Record) -> str | None:
    data = record.spec["problem"].get("data")
    return data.get("name") if isinstance(data, dict) else None


def _may_train_on_leaf_tests(record: Record) -> bool:
    """Whether no test set was found among LEAF files. A record does not have their names."""
    if _data_name(record) != "leaf":
        return False
    sizes = record.problem["data"]
    held_out = sizes.get("validation") or sizes["train"]  # without validation, it tests on train
    return bool(sizes.get("test", held_out) == held_out and ".json" not in sizes["name"])


def _predicts_all_leaf_characters(record: Record) -> bool:
    loss = record.spec["problem"].get("loss", {})
    return _data_name(record) == "leaf" and loss.get("name") == "next_token"


def _chooses_renumbered_labels(record: Record) -> bool:
    """Whether `positive` referred to classes that a reader had numbered from 0."""
    if not record.spec["problem"].get("positive"):
        return False
    name = _data_name(record)
    return name in ("table", "text") or (name == "hub" and "files" in record.problem["data"])


def _takes_rows_for_channels(record: Record) -> bool:
    """Whether a model was built for inputs that look like images with their channels last."""
    problem = record.spec["problem"]
    if problem["name"] not in ("classification", "supervised"):
        return False
    shape = record.problem.get("data", {}).get("shape")
    if not isinstance(shape, list) or len(shape) != 3 or not all(type(n) is int for n in shape):
        return False
    is_fixed = problem["model"]["name"] in ("logistic", "mlp", "given")
    return not is_fixed and bool(shape[2] <= 4 < min(shape[:2]))


def _may_have_several_labels(record: Record) -> bool:
    """Whether the cross-entropy had targets that are not classes, which may have been one-hot."""
    problem = record.spec["problem"]
    is_supervised = problem["name"] == "supervised" and problem["loss"]["name"] == "cross_entropy"
    has_classes = "classes" in record.problem.get("data", {})
    return (is_supervised or problem["name"] == "classification") and not has_classes


def _adapts_a_classifier(record: Record) -> bool:
    """Whether a pretrained classifier had LoRA. A record does not say which head it had."""
    problem = record.spec["problem"]
    model = problem.get("model")
    has_adapter = isinstance(model, dict) and model["name"] == "pretrained" and model.get("lora")
    return bool(has_adapter) and problem.get("loss", {}).get("name") != "next_token"


def _has_other_costs(record: Record) -> bool:
    """Whether earlier code may have counted other costs for a user's algorithm than today's."""
    if not record.made.code.get("plugins") or not record.curves:
        return False
    try:
        run = RunSpec.model_validate(record.spec).resolve(record.node_data)
    except UserError:  # its plugin is not loaded
        return False
    if is_built_in(run.algorithm):
        return False
    rounds = int(record.curves["rounds"][-1])
    n_params = record.problem.get("parameters", 1)
    if record.calls is None:
        alternatives = run.examine(n_params).alternatives(rounds)
    else:
        alternatives = [CallsByRound.from_json(record.calls)]
    if len(alternatives) != 1 or not rounds:
        return len(alternatives) != 1
    account = run.account(alternatives[0], n_params)
    gradients, _, sent = account.totals(0, rounds, fused=False).sum(0)
    sent += account.ending_bytes if record.status == "finished" else 0
    has_other_bytes = "parameters" in record.problem and sent != record.curves["bytes_total"][-1]
    return bool(has_other_bytes or gradients != record.curves["gradients"][-1])


class _Flaws(NamedTuple):
    """What the user's step, optimiser, compressor or mixing rule of a stored run does."""

    mixes_up_runs: bool = False
    """Whether it lets the runs of a fleet influence each other."""
    draws: bool = False
    """Whether it draws from a global generator."""
    changes_variable: bool = False
    """Whether it changes a Python variable."""
    shares_variable: bool = False
    """Whether that variable outlives the run."""
    repeats_choices: bool = False
    """Whether it sends the results of several calls of a random compressor in a round."""
    has_unknown_name: bool = False
    """Whether it declares an unknown `activation` or the like."""
    most_compressed: float = math.inf
    """The most gossips of a round that are compressed."""
    varies_moving_state: bool = False
    """Whether the state of a model that moves is not always that of round 2 without `nesterov`."""
    may_hide_late_errors: bool = False
    """Whether it may catch an error in a round that is not rehearsed."""
    couples_rows: bool = False
    """Whether it communicates outside of `r`."""


def _flaws_of(record: Record) -> _Flaws:
    """Rehearse the user's code of a record. Nothing is found if its plugin is not loaded."""
    if not record.made.code.get("plugins"):
        return _Flaws()
    settings = canonical(record.spec | {"seed": 0, "lr": 1.0})
    versions = canonical(used_versions(record.spec))
    return _rehearse_flaws(settings, record.problem.get("parameters", 1), versions)


@component_cache(maxsize=256)
def _rehearse_flaws(settings: str, n_params: int, _versions: str) -> _Flaws:
    try:
        run = RunSpec.model_validate(json.loads(settings)).resolve()
    except UserError:
        return _Flaws()
    if not run.has_users_code:
        return _Flaws()
    try:
        check_declared_values(run.spec)
    except UserError:
        return _Flaws(has_unknown_name=True)
    facts = run.examine(n_params)
    code = run.users_code(facts)
    flaws = _Flaws(
        code.mixes_up_runs, code.draws, bool(code.changed_variable), code.shares_variable
    )
    flaws = flaws._replace(
        may_hide_late_errors=facts.may_hide_late_errors, couples_rows=code.couples_rows
    )
    is_random = run.algorithm.compressor is not None and run.algorithm.compressor.random
    gossips = (gossip for calls in facts.calls.kinds for gossip in calls.gossips)
    flaws = flaws._replace(repeats_choices=is_random and any(g.compression > 0 for g in gossips))
    rounds = run.spec.rounds
    if run.algorithm.compressor:
        kinds = [kind for each in facts.alternatives(rounds) for kind in each.kinds]
        flaws = flaws._replace(most_compressed=_count_compressed(kinds) if kinds else math.inf)
    if run.algorithm.activation != "all":
        assumed = run.spec.varied(nesterov=False).resolve().examine(n_params, linear=False).state(1)
        varies = any(set(state) != set(assumed) for state in facts.states(rounds))
        flaws = flaws._replace(varies_moving_state=varies)
    return flaws


def _count_compressed(kinds: Iterable[RoundCalls]) -> int:
    """Return the most compressed gossips that one of some rounds has."""
    return max((sum(g.compressed for g in calls.gossips) for calls in kinds), default=0)


def _counts_changed_tensor_as_compressed(record: Record) -> bool:
    """Whether the calls in a record have more compressed gossips than its step can make."""
    n_stored = _count_compressed(CallsByRound.from_json(record.calls).kinds) if record.calls else 0
    return n_stored > 0 and n_stored > _flaws_of(record).most_compressed


def _shared_a_fleet(record: Record) -> bool:
    return record.made.fleet["runs"] > 1 and _flaws_of(record).mixes_up_runs


def _may_have_lost_a_variable(record: Record) -> bool:
    """Whether a replay or a resume may have lost a variable. Records do not note a resume."""
    flaws = _flaws_of(record)
    return flaws.shares_variable or (flaws.changes_variable and record.made.seconds >= EVERY)


def _deciding_network(record: Record) -> dict[str, Any]:
    """Return the network that decided the order of a run's updates, or when its budget ended."""
    return record.spec.get("network") or (record.spec.get("budget") or {}).get("network") or {}


def _algorithm_of(record: Record) -> Algorithm | None:
    """Build the algorithm of a record; None if its plugin is not loaded."""
    try:
        return build_algorithm(ALGORITHMS.resolve(record.spec["algorithm"]))
    except UserError:
        return None


def _kinds_of_rounds(record: Record) -> Sequence[RoundCalls]:
    """Return the distinct calls of a record's rounds; none if its plugin is not loaded."""
    if record.calls:
        return CallsByRound.from_json(record.calls).kinds
    try:
        run = RunSpec.model_validate(record.spec).resolve(record.node_data)
    except UserError:
        return ()
    calls = run.examine(record.problem.get("parameters", 1)).calls
    calls.extend_to(run.spec.rounds)
    return calls.kinds


def _slows_whole_rounds(record: Record, network: Mapping[str, Any]) -> bool:
    """Whether stragglers decided a run with several gradients or losses in a round."""
    slow = network.get("stragglers")
    if not slow or not 0 < slow["share"] < 1 < slow["factor"]:
        return False
    return any(sum(kind.gradients) + sum(kind.losses) > 1 for kind in _kinds_of_rounds(record))


def _fuses_ahead(record: Record, network: Mapping[str, Any]) -> bool:
    method = _algorithm_of(record) if network.get("form") == "fused" else None
    return method is not None and method.sends_ahead


def _averages_compressed(record: Record, _network: Mapping[str, Any]) -> bool:
    """Whether a user's step takes the mean of compressed vectors. No built-in one did."""
    method = _algorithm_of(record) if record.made.code.get("plugins") else None
    if method is None or method.compressor is None:
        return False
    gossips = (gossip for kind in _kinds_of_rounds(record) for gossip in kind.gossips)
    return any(g.compressed and (g.is_mean or method.communication != "gossip") for g in gossips)


def _routes_by_hops(record: Record, network: Mapping[str, Any]) -> bool:
    """Whether a run on links of unequal latencies may send messages beyond its neighbours."""
    if not network_faults.has_unequal_links(network):
        return False
    method = _algorithm_of(record)
    if method is None or method.communication != "gossip":
        return method is None or method.communication != "server"
    stays = method.activation == "all" and not method.graph and not record.spec.get("ending")
    if not (stays and network_faults.gossips_on_links(record, network)):
        return True
    return any(g.is_mean or g.along for kind in _kinds_of_rounds(record) for g in kind.gossips)


def _gives_server_a_filler(record: Record, network: Mapping[str, Any]) -> bool:
    if not (network.get("links") and network.get("latencies")):
        return False
    method = _algorithm_of(record)
    return method is None or method.communication == "server"


def _may_count_padding(record: Record) -> bool:
    """Whether a user's loss had accuracy or perplexity. A record does not say what it ignored."""
    problem = record.spec["problem"]
    if problem["name"] != "supervised":
        return False
    is_users = problem["loss"]["name"] not in ("cross_entropy", "next_token", "mse")
    return is_users and not {"accuracy", "perplexity"}.isdisjoint(problem.get("metrics", ()))


def _decays_at_muons_rate(record: Record) -> bool:
    optimizer = record.spec.get("optimizer", {})
    has_two_rates = optimizer.get("name") == "muon" and optimizer.get("adamw_factor", 1) != 1
    return bool(has_two_rates and record.spec["weight_decay"])


def _weights_absent_nodes(record: Record) -> bool:
    """Whether a mean over the present nodes had the weights of all. Subclasses of DiLoCo count."""
    if not (record.spec.get("away") and _has_unequal_weights(record)):
        return False
    method = _algorithm_of(record)
    return method is not None and can_recover(method)


def _saw_revealing_losses(record: Record) -> bool:
    """Whether a user's step asked for losses on a quadratic with a drawn optimum."""
    if not (record.spec["problem"].get("draw_optimum") and record.made.code.get("plugins")):
        return False
    return any(kind.losses for kind in _kinds_of_rounds(record))


def _may_have_hidden_an_error(record: Record) -> bool:
    """Whether a step may have caught the error that asks for a fleet for each run."""
    is_long = record.spec["rounds"] > PROBED_ROUNDS
    return is_long and record.made.fleet["runs"] > 1 and _flaws_of(record).may_hide_late_errors


def _teleports_for_free(record: Record, network: Mapping[str, Any]) -> bool:
    """Whether a fused teleport left out models, since the last gossip had no diagonal."""
    method = _algorithm_of(record) if network.get("form") == "fused" else None
    if method is None or method.activation == "all" or method.communication != "gossip":
        return False
    if not record.made.code.get("plugins"):  # all built-in graphs have a diagonal
        return False
    phases = [tuple(kind.phases[-1]) for kind in _kinds_of_rounds(record) if kind.phases]
    if not phases:
        return False
    run = RunSpec.model_validate(record.spec).resolve(record.node_data)
    n_params = record.problem.get("parameters", 1)
    account = run.account(run.examine(n_params).calls, n_params)
    return any(account.adds_own_messages(gossips, 0) for gossips in phases)


def _stopped_at_two_hops(record: Record) -> bool:
    """Whether a run with teleports has counted its bytes while it ran, and ended by that count."""
    budget = record.spec.get("budget") or {}
    has_limit = "bytes" in (budget.get("unit"), *(budget.get("others") or ()))
    method = _algorithm_of(record) if has_limit else None
    return method is not None and method.activation != "all" and method.communication == "gossip"


CORRECTIONS = (
    Correction(1, "the metrics included the models of Byzantine nodes", _counts_byzantine_models),
    Correction(1, "AdamW treated nodes of unequal weights differently", _weights_adamw_wrongly),
    Correction(1, "a target could count as reached before it was met", _reaches_target_early),
    Correction(1, "rounding errors added up and moved the models off the minimum", _drifts),
    Correction(1, "the mean of many models was summed in float32", _sums_many_rows),
    Correction(
        1, "gaps and gradient norms were not those of the objective", _measures_another_objective
    ),
    Correction(
        1,
        "losses and metrics were means over batches, which is wrong for padded targets and for "
        "metrics such as F1",
        _averages_over_batches,
    ),
    Correction(1, "any metric without a value counted as divergence", _diverges_by_a_metric),
    Correction(
        1, "clients of unequal size had other step sizes, not weights", _weights_local_gradients
    ),
    Correction(1, "the last clients of a text were never trained on", _holds_out_whole_clients),
    Correction(1, "equi_static kept a periodic graph, which hardly mixes", _has_periodic_graph),
    Correction(
        2,
        "a module was trained wrongly if it had activation checkpointing, gradient hooks, or a "
        "BatchNorm that trains in evaluation mode",
        _trains_a_users_module,
    ),
    Correction(2, "next_token did not shift labels that equal the inputs", _may_predict_its_inputs),
    Correction(
        2,
        "CUDA graphs froze the random numbers and counters of plugins",
        _replays_a_component_of_the_user,
    ),
    Correction(
        3,
        "the initial parameters from a user's function depended on its bytecode",
        _starts_from_a_digest,
    ),
    Correction(
        3,
        "results were wrong if a module, loss or metric changed its arguments in place, or "
        "branched on the batch size",
        _calls_a_users_function,
    ),
    Correction(
        3,
        "LoRA did not train a head of several layers, as those of RoBERTa and ELECTRA",
        _adapts_a_classifier,
    ),
    Correction(3, "outages of nodes and links repeated with a period", _repeats_outages),
    Correction(3, "the samples of clients repeated with a period", _repeats_samples),
    Correction(
        3, "a LEAF file test.json beside train.json was trained on", _may_train_on_leaf_tests
    ),
    Correction(
        3,
        "all characters of LEAF's texts were scored, not the next one",
        _predicts_all_leaf_characters,
    ),
    Correction(
        3,
        "positive chose classes by their numbers from 0, not by their labels",
        _chooses_renumbered_labels,
    ),
    Correction(3, "float images with channels last were not transposed", _takes_rows_for_channels),
    Correction(3, "several labels of one sample got a softmax", _may_have_several_labels),
    Correction(3, "a user's code let the runs of a fleet influence each other", _shared_a_fleet),
    Correction(
        3,
        "the random numbers of a user's step were not seeded",
        lambda record: _flaws_of(record).draws,
    ),
    Correction(
        3,
        "a Python variable of a user's step could be frozen, or be lost in a resume",
        _may_have_lost_a_variable,
    ),
    Correction(
        3,
        "all compressions of a round made the same random choices",
        lambda record: _flaws_of(record).repeats_choices,
    ),
    Correction(
        3,
        "an unknown activation, momentum_buffer or communication was accepted",
        lambda record: _flaws_of(record).has_unknown_name,
    ),
    Correction(4, "the gradients or bytes of a user's algorithm were miscounted", _has_other_costs),
    Correction(
        4,
        "a compressed tensor kept its size after a change in place",
        _counts_changed_tensor_as_compressed,
    ),
    Correction(
        4,
        "real nodes left a part of a model's state behind",
        lambda record: bool(record.made.network) and _flaws_of(record).varies_moving_state,
    ),
    Correction(
        5, "accuracy and perplexity counted padding that the loss ignores", _may_count_padding
    ),
    Correction(5, "Muon's AdamW decayed at Muon's step size", _decays_at_muons_rate),
    Correction(5, "the weights of the present nodes did not sum to 1", _weights_absent_nodes),
    Correction(
        5,
        "the budget of a counted step lost a setting that overrides a named network",
        network_faults.loses_override,
    ),
    Correction(6, "the losses of a quadratic revealed its drawn optimum", _saw_revealing_losses),
    Correction(
        6, "a step that catches errors could lose its option in a sweep", _may_have_hidden_an_error
    ),
    Correction(
        7,
        "by_class chose classes by their rank, not their label",
        partition_faults.lists_other_labels,
    ),
    Correction(
        7, "by_column shuffled a column of node numbers", partition_faults.shuffles_node_numbers
    ),
    Correction(
        7,
        "communication outside of r counted as 0 bytes",
        lambda record: _flaws_of(record).couples_rows,
    ),
    # Other runs only have another count of bytes, which `analysis.recount` corrects.
    Correction(ONE_HOP_SINCE, "a budget of bytes counted two hops", _stopped_at_two_hops),
)

CLOCK_CORRECTIONS = (
    ClockCorrection(4, "stragglers slowed all gradients of a round together", _slows_whole_rounds),
    ClockCorrection(4, "a fused teleport sent a model ahead before it existed", _fuses_ahead),
    ClockCorrection(4, "a mean of compressed vectors took the time of one", _averages_compressed),
    ClockCorrection(
        4,
        "the latency of a named network was added to measured ones",
        network_faults.adds_named_latency,
    ),
    ClockCorrection(5, "messages took the fewest hops, and not the fastest path", _routes_by_hops),
    ClockCorrection(5, "a server had the latency of a pair without a link", _gives_server_a_filler),
    ClockCorrection(6, "a fused teleport moved models for free", _teleports_for_free),
)

FILE_CORRECTIONS = (
    ClockCorrection(
        4,
        "a file of machines could lose the unit of its heading, or be read by its index",
        network_faults.may_lack_unit,
    ),
    ClockCorrection(
        4,
        "files that name their nodes were joined by position",
        network_faults.may_join_by_position,
    ),
    ClockCorrection(
        5, "a graph lost the labels or the ids of its nodes", network_faults.loses_names_of_graph
    ),
)
"""Corrections of how a suite reads its network. They also affect runs that only have a graph."""

LATEST = max(each.number for each in CORRECTIONS + CLOCK_CORRECTIONS + FILE_CORRECTIONS)
"""The number that new records get."""


def faults_of(
    record: Record,
    run_id: str,
    planned_on: Mapping[str, Any] | None = None,
    of_suite: Mapping[str, Any] | None = None,
) -> list[str]:
    """Find the corrections that a stored record lacks.

    Args:
        record: The record.
        run_id: The id of its run today. Some corrections changed the ids of the runs they affect.
        planned_on: The network on which a suite has turned the run's budget into rounds, if any.
        of_suite: The network that the run's suite gives it, whether or not it has a budget.

    Returns:
        The `fault` of each correction that affects the record; empty if it is up to date.
    """
    contained = record.made.code.get("corrections", 0)
    if record.status == "failed":
        return []
    faults = [c.fault for c in CORRECTIONS if c.number > contained and c.affects(record)]
    if network := _deciding_network(record) or planned_on:
        lacking = (c for c in CLOCK_CORRECTIONS if c.number > contained)
        faults += [c.fault for c in lacking if c.affects(record, network)]
    if of_suite and (network or network_faults.has_own_graph(record)):
        lacking = (c for c in FILE_CORRECTIONS if c.number > contained)
        faults += [c.fault for c in lacking if c.affects(record, of_suite)]
    # Two early corrections changed the ids of the affected runs, and so have no number.
    if record.id != run_id and has_one_scale(record.spec):
        faults.append("QSGD had one scale for a whole message")
    elif record.id != run_id:
        faults.append("lost messages and random graphs were drawn once for all rounds")
    return faults
