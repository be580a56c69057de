"""The commands and their options."""

from __future__ import annotations

import argparse
import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from teleport_bench.suite.keys import Scale


def _number(text: str) -> int | float | str:
    """Parse a string as a number, or return it unchanged so that validation can report it."""
    for kind in (int, float):
        with contextlib.suppress(ValueError):
            return kind(text)
    return text


Option = tuple[str, dict[str, Any]]
"""The name of an option, and arguments of `ArgumentParser.add_argument`."""

REPEATABLE: dict[str, Any] = {"action": "append", "default": []}
FILE: dict[str, Any] = {"metavar": "FILE", "type": Path}
FOLDER: dict[str, Any] = {"metavar": "DIR", "type": Path}
NUMBER: dict[str, Any] = {"metavar": "X", "type": _number}
NUMBERS: dict[str, Any] = {"metavar": "N,..", "type": lambda text: [*map(_number, text.split(","))]}
SCALES: dict[str, Any] = {"default": "full", "choices": ("full", "small")}


def _suite(text: str, **settings: Any) -> Option:
    """Define the positional argument SUITE with this help text."""
    return "suite", {"metavar": "SUITE", "help": text, **settings}


def _out(place: str) -> Option:
    """Define the option --out for a command that writes to DIR/place."""
    text = f"write results to DIR/{place} (default: results)"
    return "--out", FOLDER | {"default": Path("results"), "help": text}


HELP = {
    "--scale": "small: use the suite's settings under [small]",
    "--plugin": "execute a Python file that registers your own components; repeatable",
    "--device": "auto (default), cpu, cuda or cuda:N",
    "--verbose": "print all tables, with their notes",
    "--style": "style of figures and tables, as in --style column=single --style formats=pdf,svg; "
    "or a file with the keys of [style]; repeatable",
    "--set": "override a value of the suite, as in --set rounds=50 or --set grid.nodes=[8,16]; "
    "repeatable",
    "--compile": "run rounds in C++ or CUDA graphs; auto (default): if this is faster",
    "--data": "folder with data sets in the layout of the Hugging Face hub, such as DIR/cifar10 "
    "(default: $TELEPORT_BENCH_DATA); missing ones are downloaded from the hub",
    "--rerun": "also repeat finished runs",
    "--update": "also repeat the runs whose results a later correction of this package changes",
    "--keep": "save the trained models of the reported runs in SUITE/models: the mean model, or "
    "the models of all rows, too",
    "--dry-run": "execute nothing; print the missing runs, their time and memory",
    "--watch": "update the page every few seconds while the suite runs; a browser reloads it",
    "--executor": "where to execute the runs: local (default: this process), processes[:N], "
    "slurm[:N], dask[:ADDRESS] or ray[:ADDRESS]; see docs/cluster.md",
    "--slurm-option": "an option of sbatch, such as partition=long; repeatable",
    "--shard": "run only part I of N; run the others in other processes, then `merge`",
    "--deterministic": "on CUDA, use only deterministic algorithms, which are slower; CPUs always "
    "do",
    "--profile": "write a trace of all calls for ui.perfetto.dev or chrome://tracing",
    "--exhaustive": "also run every k separately, for comparison",
    "--processes": "number of processes on this machine, among which the nodes are divided evenly; "
    "not with torchrun",
    "--form": "how tokens move: after the gossip, or together with it in one phase of messages",
    "--patience": "seconds to wait for missing processes (default: 60)",
    "--index": "write DIR/index.html, a page over all results in that folder",
    "--leaderboard": "write DIR/leaderboard.html, which ranks the methods of all suites there",
    "--to": "write the report into DIR/SUITE, and keep the existing one",
    "--only": "with --to: write only the table or figure of that name",
    "--check": "write nothing; exit with 1 if a file would differ",
    "words": "list all suites and components with these words in their name, kind or description",
    "folders": "results of one suite, such as results/demo; the others are merged into the first",
    "folder": "as results/demo",
    "first": "a folder of results, such as results/demo",
    "second": "a folder of results, such as results/demo",
    "--nodes": "numbers of nodes n",
    "--rounds": "numbers of rounds T",
    "--sigma2": "variance of a stochastic gradient",
    "--zeta2": "heterogeneity of the nodes' gradients",
    "--L": "smoothness of each node's objective",
    "--r0": "f(x0) - min f",
    "--json": "only draw these results of pytest-benchmark, without new measurements",
    "shell": 'as in `eval "$(teleport-bench completion bash)"`, in ~/.bashrc',
}
"""The help text of each option and positional argument."""

VALUES: dict[str, dict[str, Any]] = {
    "--scale": SCALES,
    "--plugin": REPEATABLE | {"dest": "plugins", "metavar": "FILE"},
    "--device": {"default": "auto"},
    "--style": REPEATABLE | {"dest": "styles", "metavar": "KEY=VALUE"},
    "--set": REPEATABLE | {"dest": "overrides", "metavar": "KEY=VALUE"},
    "--compile": {"default": "auto", "choices": ("auto", "on", "off")},
    "--keep": {"choices": ("mean", "rows")},
    "--data": {"metavar": "DIR"},
    "--executor": {"metavar": "NAME", "default": "local"},
    "--slurm-option": REPEATABLE | {"dest": "slurm_options", "metavar": "KEY=VALUE"},
    "--shard": {"metavar": "I/N"},
    "--profile": FILE,
    "--processes": {"metavar": "N", "type": int},
    "--form": {"default": "simple", "choices": ("simple", "fused")},
    "--patience": {"metavar": "SECONDS", "type": float, "default": 60.0},
    **dict.fromkeys(("--index", "--leaderboard", "--to"), FOLDER),
    "--only": {"metavar": "NAME"},
    "words": {"metavar": "WORD", "nargs": "*"},
    "folders": {"metavar": "FOLDER", "type": Path, "nargs": "+"},
    "folder": {"metavar": "FOLDER", "type": Path},
    "first": {"metavar": "FIRST", "type": Path},
    "second": {"metavar": "SECOND", "type": Path},
    "--nodes": NUMBERS,
    "--rounds": NUMBERS | {"metavar": "T,.."},
    "--topology": {"dest": "topologies", "metavar": "NAME", "nargs": "+"},
    **dict.fromkeys(("--sigma2", "--zeta2", "--L", "--r0"), NUMBER),
    "--json": FILE | {"nargs": "+"},
    "shell": {"choices": ("bash", "zsh")},
}
"""Arguments of `ArgumentParser.add_argument` for options with a value; the others are flags."""

# Groups of options that several commands share.
STYLE = ("--verbose", "--style")
OF_RUNS = (*STYLE, "--set", "--compile", "--data", "--rerun", "--update", "--keep")
EXECUTION = (
    *("--dry-run", "--watch", "--device", *OF_RUNS),
    *("--executor", "--slurm-option", "--shard", "--deterministic"),
)
OF_SUITES = ("--scale", _out("SUITE"), "--plugin")
LAUNCH = (_suite("as for run"), "--processes", "--form", "--patience")
MEASURED = ("--json", ("--scale", SCALES))
THEORY = ("--nodes", "--rounds", "--topology", "--sigma2", "--zeta2", "--L", "--r0")
WHOLE_SUITE = "a built-in suite (demo), a folder of suites (paper), or a .toml file"
REPORTED = "name or path of a suite, a folder of suites, or all for every suite in --out"
REPORT = (_suite(REPORTED, nargs="?"), "--index", "--leaderboard", "--to", "--only")

COMMANDS = {
    "list": "list built-in suites, or everything that matches a WORD",
    "run": "make the missing runs of a suite, and write its report",
    "launch": "run a suite on real nodes, which send each other messages",
    "tune": "only tune step sizes and k, and print the results",
    "report": "rebuild tables, figures and page from the records",
    "export": "write runs and curves as Parquet tables",
    "merge": "merge the records of several folders, and write their report",
    "status": "print the progress of runs, and the remaining time",
    "compare": "print the differences between two results of a suite",
    "theory": "print the rates of the bounds, spectral gaps and the best k",
    "kernels": "time the mixing kernels next to plain copies",
    "rounds": "time whole rounds next to a loop over modules",
    "env": "print the facts about machine and code in records",
    "completion": "print a script for tab completion in bash or zsh",
}
"""The help text of each command."""

OPTIONS: dict[str, tuple[Any, ...]] = {
    "list": ("info.components", "words", "--plugin"),
    "run": ("execute.run", _suite(WHOLE_SUITE), *EXECUTION, "--profile", *OF_SUITES),
    "launch": ("execute.launch", *LAUNCH, *OF_RUNS, *OF_SUITES),
    "tune": ("execute.tune", _suite("as for run"), "--exhaustive", *EXECUTION, *OF_SUITES),
    "report": ("report.report", *REPORT, *STYLE, "--scale", "--check", _out("SUITE"), "--plugin"),
    "export": ("report.export", _suite("as for report"), *OF_SUITES),
    "merge": ("cluster.merge", "folders", *STYLE, "--plugin"),
    "status": ("cluster.status", "folder", "--plugin"),
    "compare": ("report.compare", "first", "second", "--plugin"),
    "theory": ("info.theory", *THEORY, _out("theory"), "--plugin"),
    "kernels": ("info.kernels", *MEASURED, _out("kernels/MACHINE"), "--device"),
    "rounds": ("info.rounds", *MEASURED, _out("rounds/MACHINE"), "--device"),
    "env": ("info.env", "--device"),
    "completion": ("info.completion", "shell"),
}
"""The handler of each command, and its options: names in `HELP`, or others with their arguments.
The handler `execute.tune` is a function of `cli.execute`, which is only imported when it is
needed."""


def _look_up(name: str) -> Option:
    """Define an option from `VALUES` and `HELP`; one that takes no value is a flag."""
    settings = VALUES.get(name, {"action": "store_true"})
    return name, settings | {"help": HELP.get(name)}


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of all commands. Parsed options have the `handler` of their command."""
    parser = argparse.ArgumentParser(
        prog="teleport-bench", description="Benchmarks for decentralized learning."
    )
    parser.add_argument("--version", action=_Version, nargs=0, help="print the version and exit")
    parser.set_defaults(handler="info.first_steps")
    commands = parser.add_subparsers(metavar="COMMAND")
    for command, (handler, *options) in OPTIONS.items():
        subparser = commands.add_parser(command, help=COMMANDS[command])
        subparser.set_defaults(handler=handler)
        for option in options:
            name, settings = _look_up(option) if isinstance(option, str) else option
            subparser.add_argument(name, **settings)
    # `launch` shares its code with `run`, so it needs values for the options that it lacks.
    off = dict.fromkeys(("dry_run", "watch", "deterministic", "slurm_options"), False)
    launch = commands.choices["launch"]
    launch.set_defaults(device="cpu", executor="local", shard=None, profile=None, **off)
    return parser


def suites_of(options: argparse.Namespace) -> list[tuple[str, Scale]]:
    """Return the suites that the options name, each with its scale if it has several."""
    from teleport_bench.suite.suite import of_group, scales

    names = of_group(options.suite)
    return [
        (name, options.scale if len(names) == 1 or options.scale in scales(name) else "full")
        for name in names
    ]


class _Version(argparse.Action):
    """Prints the version, which is only looked up on request, as that takes a while."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        from importlib.metadata import version

        print(f"{parser.prog} {version('teleport-bench')}")
        parser.exit()
