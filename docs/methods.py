"""Writes docs/reference/methods.md from the registered algorithms; run it after changing one.

Update rules, sources and options come from the docstrings. The messages come from a dry run of each
step, and the supported settings from trying them on a `RunSpec`. With `--check`, an outdated page
is named but not written.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import ValidationError
from reference import Words, description, options, table  # in this folder

from teleport_bench.algorithms.base import BYTES_PER_PARAMETER
from teleport_bench.algorithms.node_momentum import is_buffered
from teleport_bench.analysis.simulate import simulate
from teleport_bench.conditions.network import Network
from teleport_bench.core.errors import UserError, counted
from teleport_bench.core.registry import ALGORITHMS, OPTIMIZERS, Entry, of_this_package
from teleport_bench.costs.messages import entries_between
from teleport_bench.spec.run import RunSpec
from teleport_bench.steps.calls import STEADY_ROUND

PAGE = Path(__file__).parent / "reference" / "methods.md"

# The run on which settings are tried and messages are counted.
NODES = 16
ACTIVE = 4
MLP = {"name": "classification", "model": {"name": "mlp", "hidden": [128]}, "data": "digits"}
N_PARAMS = 9610
ROUNDS = 192

Settings = Mapping[str, Any]

OUTAGES = {"share": 0.2, "spell": 3}

MOMENTUM: dict[str, Settings] = {
    "`momentum`": {"momentum": 0.9},
    "`nesterov`": {"momentum": 0.9, "nesterov": True},
}
CONDITIONS: dict[str, Settings] = {
    "`message_loss`": {"message_loss": 0.1},
    "`bursts`": {"bursts": OUTAGES},
    "`away`": {"away": OUTAGES},
    "`noise`": {"noise": 0.1},
    "`byzantine` messages": {"byzantine": {"share": 0.2, "attack": "sign_flip"}},
    "robust `mixing` rules": {"mixing": "median"},
}
GRAPHS: dict[str, Settings] = {
    "static undirected": {"topology": "ring"},
    "static directed": {"topology": "exponential"},
    "periodic": {"topology": "one_peer_exponential"},
    "random in each round": {"topology": "random_pairs"},
    "only row-stochastic": {"topology": "random_digraph"},
}

INTRODUCTION = """\
# Methods

These are the algorithms that a suite can name, as in `algorithm = "dsgd"`, or with options, as in
`algorithm = { name = "local_sgd", local_steps = 4 }`. You can also
[add your own](../guides/new-method.md). `python docs/methods.py` generates this page from the code.

A tick means that a run accepts the setting, and not that the method's theory covers it.
"""

COLUMNS = f"""\
- **Vectors** is the mean number of parameter vectors that all nodes together send in a round, after
  compression. It is counted with default options and without momentum, for an MLP with {N_PARAMS:,}
  parameters on a ring of {NODES} nodes, of which {ACTIVE} are active if the method takes `active`.
- **Momentum** is a *buffer* if the method's own rule has none. Each node then keeps
  `m <- beta m + g`, and uses m in place of its gradient. A node that computes no gradient keeps its
  m. The minimum remains a fixed point of methods such as EXTRA, but their proofs and limits on the
  learning rate no longer apply, and they may oscillate or diverge. D² and exact diffusion go beyond
  their rule in the same way. L-BFGS and OPAPC take none, since they are accelerated themselves.
- **AdamW** is missing where a method has an optimiser of its own, or is only derived or implemented
  for SGD.
- **Overlap** has a tick if long gradients hide all of the method's messages on a
  [network with `overlap`](time-model.md#from-costs-to-time). That is impossible if a message needs
  the last gradient, and the next gradient needs that message.
- **Lost messages** and **node dropout** are the [faults](../guides/network.md#faults)
  `message_loss` and `away`. A tick with * only holds without momentum and AdamW. Most methods that
  keep more than a model have no rule for a node that has missed rounds.

Every method takes `accumulate`, and every synchronous one takes the attack `label_flip`.
"""

LONG_GRADIENT = 1000.0
"""A time of computing that could hide all messages of a round, each of which takes time 1."""

NOTATION = """\
## Notation

The update rules use these symbols. `<-` updates a value that is kept between rounds.

| symbol | meaning |
| --- | --- |
| `n`, `k` | the numbers of nodes and of active nodes |
| `x_i` | the parameters of node i; without an index, those of all nodes, one in each row |
| `x_a` | the parameters of token a, a model that moves among the nodes |
| `eta` | the learning rate (step size), `lr` |
| `grad F_i`, `g_i` | a stochastic gradient on the data of node i |
| `W` | the mixing matrix of the [topology](topologies.md): i receives from j with weight `W_ij` |
| `C` | a [compressor](components.md#compressors) |
"""

LINKS = {
    r"<https://arxiv\.org/abs/([^>]+)>": r"[arXiv:\1](https://arxiv.org/abs/\1)",
    r"<https://doi\.org/([^>]+)>": r"[doi:\1](https://doi.org/\1)",
}
"""Replacements that give the addresses of papers their usual short form."""


class Support(NamedTuple):
    """The names of some settings, divided by whether a method's runs accept them."""

    accepted: list[str]
    """Those that are accepted."""
    refused: list[str]
    """Those that are refused."""

    def __str__(self) -> str:
        accepted = ", ".join(self.accepted) or "none"
        return (
            f"{accepted}. Refused: {', '.join(self.refused)}." if self.refused else f"{accepted}."
        )


def example_run(method: Entry[Any], settings: Settings | None = None) -> RunSpec:
    """Return a small run of a method with its default options, and with further settings."""
    run = {"algorithm": method.name, "nodes": NODES, "problem": "quadratic", "lr": 0.1}
    if method.component.partial_participation:
        run["active"] = ACTIVE
    # unlike the constructor, this does not warn of settings that are accepted but unwise
    return RunSpec.model_validate({**run, "rounds": ROUNDS, **(settings or {})})


def accepts(method: Entry[Any], settings: Settings) -> bool:
    """Tell whether the checks of a run allow these settings for a method."""
    try:
        example_run(method, settings).check()
    except ValidationError, UserError:
        return False
    return True


def try_settings(method: Entry[Any], candidates: Mapping[str, Settings]) -> Support:
    """Try each of some named settings on its own."""
    accepted = [name for name, settings in candidates.items() if accepts(method, settings)]
    return Support(accepted, [name for name in candidates if name not in accepted])


def count_vectors(method: Entry[Any]) -> float:
    """Return the mean number of uncompressed vectors that the bytes of a round amount to."""
    # the first rounds are left out, since no token moves in round 0
    run = example_run(method, {"problem": MLP})
    costs = simulate(run, Network(), [STEADY_ROUND, STEADY_ROUND + ROUNDS])
    before, after = costs.total_bytes.tolist()
    return (after - before) / (ROUNDS * N_PARAMS * BYTES_PER_PARAMETER)


def describe_messages(method: Entry[Any]) -> str:
    """Say which vectors a round sends, from a dry run of the method's step."""
    run = example_run(method).resolve()
    algorithm = run.algorithm
    gossips = run.examine(N_PARAMS).calls.of(STEADY_ROUND).gossips
    vectors = counted(len(gossips), "vector")
    if algorithm.asynchronous:
        whom = (
            "to and from one neighbour"
            if algorithm.asynchronous == "pairs"
            else "to each neighbour"
        )
        updates = "[asynchronous](time-model.md#asynchronous-methods) updates"
        return f"{vectors} {whom} in each of n {updates}."
    if algorithm.communication == "all_reduce":
        if any(gossip.width for gossip in gossips):
            return f"{counted(len(gossips), 'all-reduce')}, each of a part of 1 vector."
        return " ".join([f"An all-reduce of {vectors}.", *describe_teleports(method)])
    if algorithm.communication == "groups":
        return f"An all-reduce of {vectors} in each group."
    if algorithm.communication == "server":
        return f"{vectors} from the server to each active node, and {len(gossips)} back."

    sentences = []
    for kind, compressed in (("vector", False), ("compressed vector", True)):
        count = sum(g.along is None and g.compressed == compressed for g in gossips)
        if count:
            sentences.append(f"{counted(count, kind)} to each neighbour in that round's graph.")
    relays = algorithm.relays(run.graphs_before_faults)
    for gossip in gossips:
        if gossip.along and entries_between(relays[gossip.along]):
            sentences.append(f"1 vector over each link of its matrix `{gossip.along}`.")
    if algorithm.communication == "periodic":
        graphs = run.graphs_before_faults
        share = f"{len(graphs.reduced)} of {graphs.period} rounds"
        sentences.append(f"In {share}, an all-reduce instead.")
    return " ".join([*sentences, *describe_teleports(method)])


def describe_teleports(method: Entry[Any]) -> list[str]:
    """Return a sentence on what moves to the next active nodes, or none if models stay."""
    run = example_run(method).resolve()
    if run.algorithm.activation == "all":
        return []
    teleport = f"{counted(run.carried, 'vector')} for each token that moves"
    if accepts(method, MOMENTUM["`momentum`"]):
        with_momentum = example_run(method, MOMENTUM["`momentum`"]).resolve()
        teleport += f", or {with_momentum.carried} with momentum"
    return [f"{teleport}."]


def describe_graphs(method: Entry[Any]) -> str:
    """Say on which kinds of topology a method runs."""
    if method.component.graph:
        return f"its own, based on `{method.component.graph}`."
    return str(try_settings(method, GRAPHS))


def waiting_time(run: RunSpec, *, overlap: bool) -> float:
    """Return by how much some rounds take longer than their gradients."""
    rounds = range(8, 40)
    network = Network(compute=LONG_GRADIENT, overlap=overlap)
    start, end = simulate(run, network, [rounds.start, rounds.stop]).time.tolist()
    calls = run.resolve().step_facts.calls
    return round(end - start - LONG_GRADIENT * sum(sum(calls.of(t).gradients) for t in rounds), 6)


def describe_overlap(method: Entry[Any]) -> str:
    """Ask the time model whether a method's gradients hide its messages."""
    run = example_run(method)
    # asynchronous nodes compute their next gradient while messages travel
    if run.resolve().algorithm.asynchronous or (waits := waiting_time(run, overlap=True)) <= 0:
        return "✓"
    if "delay" in method.options.model_fields:
        delayed = example_run(method, {"algorithm": {"name": method.name, "delay": 1}})
        if waiting_time(delayed, overlap=True) <= 0:
            return "with `delay`"
    return "partly" if waits < waiting_time(run, overlap=False) else ""


def overview_row(method: Entry[Any]) -> dict[str, str]:
    """Return a method's cells in the table of all methods, by their heading."""

    def tick(settings: Settings, text: str = "✓") -> str:
        return text if accepts(method, settings) else ""

    momentum, away = MOMENTUM["`momentum`"], CONDITIONS["`away`"]
    return {
        "method": f"[{method.component.label}](#{method.name})",
        "vectors": f"{count_vectors(method):.1f}",
        "momentum": tick(momentum, "buffer" if is_buffered(method.component) else "✓"),
        "local steps": tick({"algorithm": {"name": method.name, "local_steps": 4}}),
        "AdamW": tick({"optimizer": "adamw"}),
        "overlap": describe_overlap(method),
        "lost messages": tick(CONDITIONS["`message_loss`"]),
        "node dropout": tick({**away, **momentum}) or tick(away, "✓*"),
    }


def section(method: Entry[Any]) -> str:
    """Return the description of one method."""
    text = description(method.component)
    for address, link in LINKS.items():
        text = re.sub(address, link, text)
    if method.options.model_fields:
        text += f"\n{options(method, Words())}"
    optimizers = {
        f"`{entry.name}`": {"optimizer": entry.name, "problem": MLP}
        for entry in OPTIMIZERS
        if of_this_package(entry.component)
    }
    file = method.component.__module__.replace(".", "/") + ".py"
    facts = {
        "Sends in a round": describe_messages(method),
        "Optimisers and momentum": try_settings(method, optimizers | MOMENTUM),
        "Faults": try_settings(method, CONDITIONS),
        "Graphs": describe_graphs(method),
        "Code": f"[{Path(file).name}](../../{file})",
    }
    listing = "".join(f"- **{name}:** {fact}\n" for name, fact in facts.items())
    return f"## `{method.name}`\n\n{text}\n{listing}"


def methods_page() -> str:
    """Return the whole page."""
    methods = [entry for entry in ALGORITHMS if of_this_package(entry.component)]
    rows = [overview_row(method) for method in methods]
    overview = table(rows[0], (row.values() for row in rows))
    return "\n".join([INTRODUCTION, overview, COLUMNS, NOTATION, *map(section, methods)])


def update_page(path: Path, text: str, program: str | None = None) -> int:
    """Write a generated page, or with `--check` compare it.

    Args:
        path: The file of the page.
        text: What it should contain.
        program: The name of the program in docs/ that generates it, if it is not that of the page.

    Returns:
        The exit code.
    """
    if "--check" not in sys.argv[1:]:
        path.write_text(text, "utf-8", newline="\n")
    elif not path.is_file() or path.read_text("utf-8") != text:
        print(f"{path} is out of date: run python docs/{program or path.stem}.py")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(update_page(PAGE, methods_page()))
