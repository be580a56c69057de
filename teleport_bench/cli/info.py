"""The commands that execute no suite: `list`, `theory`, `env` and others."""

from __future__ import annotations

import argparse
import inspect
import json
import re
import shutil
import textwrap
import tomllib
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from teleport_bench.benchmark.tasks import GROUP, all_tasks
from teleport_bench.cli import OK
from teleport_bench.core import registry
from teleport_bench.core.docstrings import Docstring, describe_arguments
from teleport_bench.core.errors import UserError, plural, suggest_name
from teleport_bench.suite.catalog import built_in

FIRST_STEPS = """\
teleport-bench run versus/quick      a first table, figure and page, in two minutes
teleport-bench new mine --data DATA  the same on your images, or on a table with --target COLUMN
teleport-bench new mine --method     your own method, in the README's comparison
teleport-bench rank --plugin FILE    your own method, among tuned baselines
teleport-bench list                  the suites that are built in
teleport-bench COMMAND --help        the options of a command
teleport-bench --help                all commands
"""


def first_steps(_: argparse.Namespace) -> int:
    """Print the first commands to try, if no command was given."""
    print(FIRST_STEPS, end="")
    return OK


def components(options: argparse.Namespace) -> int:
    """Print the built-in suites, or the suites and components that match all given words.

    A component whose name is one of the words is described in full, with each of its options.
    """
    if not options.words and not options.plugins:
        return _print_suites()
    words = [word.lower() for word in options.words]
    listed = {"tasks": _tasks(), "suites": _suites()}
    listed |= {kind.kind: _components(kind, in_full=words) for kind in registry.KINDS}
    plurals = {kind.kind: plural(kind.kind) for kind in registry.KINDS}
    n_matches = 0
    for kind, entries in listed.items():
        heading = f"\n{kind}" if n_matches else kind
        for name, summary, *details in entries:
            searched = f"{kind} {plurals.get(kind, kind)} {name} {summary}".lower()
            if not all(word in searched for word in words):
                continue
            if heading:  # only above the first match of its kind
                print(heading)
                heading = ""
            _print_entry(name, [summary, *details])
            n_matches += 1
    if not n_matches:
        names = [name for entries in listed.values() for name, *_ in entries]
        sought = " ".join(options.words)
        raise UserError(f"no name or description contains '{sought}'{suggest_name(sought, names)}")
    return OK


UNITS = {"second": "s", "minute": "min", "hour": "h"}
"""Short names of the units in the duration of a suite."""

SUITE_GROUPS = {
    "To begin with": ("versus/quick", "demo"),
    "TELEPORTATION against D-SGD": ("versus/*",),
    "The figures and tables of its paper": ("paper/*", "full_size/*"),
    "When it helps": ("when/*", "beyond/*"),
    "Faults, compression, and other graphs and models": ("*",),
    "Results of other papers": ("published/*",),
    "Very many nodes": ("scale/*",),
}
"""The headings of `list`, each with patterns of its suites. The longest pattern decides."""


def _print_suites() -> int:
    """Print a line for each built-in suite in its group, and how to find everything else."""
    patterns = [pattern for of_group in SUITE_GROUPS.values() for pattern in of_group]
    by_pattern: dict[str, list[str]] = {pattern: [] for pattern in patterns}
    paths = {name: path for name, path in built_in().items() if not name.startswith(f"{GROUP}/")}
    for name in paths:
        by_pattern[max((p for p in patterns if fnmatchcase(name, p)), key=len)].append(name)
    room = shutil.get_terminal_size().columns
    for heading, of_group in SUITE_GROUPS.items():
        names = [name for pattern in of_group for name in by_pattern[pattern]]
        width = max(map(len, names))
        print(heading)
        for name in names:
            source = tomllib.loads(paths[name].read_text("utf-8"))
            line = f"  {name:<{width}}  {_duration(source):>6}  {source['title']}"
            print(line if len(line) <= room else f"{line[: room - 2].rstrip()} …")
        print()
    print(
        "`teleport-bench run SUITE` runs a suite, in about the time that is shown.\n"
        "`teleport-bench list tasks` shows the tasks of the leaderboard.\n"
        "`teleport-bench list WORD` finds algorithms, topologies, models and data too."
    )
    return OK


def _duration(source: Mapping[str, Any]) -> str:
    """Return the duration of a suite on the first machine that it names, as `9 min`."""
    text = next(iter(source.get("duration", {}).values()), "")
    match = re.match(r"([\d.]+) ([a-z]+?)s?\b", re.sub(r"^an? ", "1 ", text))
    return f"{match[1]} {UNITS.get(match[2], match[2])}" if match else ""


def _tasks() -> list[list[str]]:
    """Return the name of each task of the benchmark, its title, and what it fixes."""
    entries = []
    for task in all_tasks().values():
        facts = task.facts()
        text = "{nodes} nodes on {network} for {budget}; {trials} trials; {score}".format(**facts)
        download = f"; downloads {task.data}" if task.needs_download else ""
        entries.append([task.name, task.title, text + download])
    return entries


def _suites() -> list[list[str]]:
    """Return the name of each built-in suite, its title, and its durations."""
    entries = []
    for name, path in built_in().items():
        source = tomllib.loads(path.read_text("utf-8"))
        entry = [name, str(source.get("title", ""))]
        for scale, settings in (("full", source), ("small", source.get("small", {}))):
            durations = settings.get("duration")
            if durations:
                times = ", ".join(f"{time} on {machine}" for machine, time in durations.items())
                entry.append(f"{scale}: {times}")
        entries.append(entry)
    return entries


def _components(kind: registry.Registry[Any], in_full: Sequence[str]) -> list[list[str]]:
    """Return the name, summary and options of each component; more for those in `in_full`."""
    descriptions = []
    for entry in kind:
        if entry.name.lower() in in_full:
            descriptions.append([entry.name, entry.summary, *_details(entry)])
            continue
        options = (
            f"{name}: " + ("required" if field.is_required() else repr(field.default))
            for name, field in entry.options.model_fields.items()
        )
        descriptions.append([entry.name, entry.summary, *filter(None, [", ".join(options)])])
    return descriptions


def _details(entry: registry.Entry[Any]) -> list[str]:
    """Return the paragraphs that follow a component's summary, and one for each of its options."""
    text = inspect.getdoc(entry.component) or ""
    docstring = Docstring.parse(text)
    # the rest of the first paragraph, if a user's summary takes several lines
    paragraphs = [docstring.summary.removeprefix(entry.summary).strip()]
    for paragraph in filter(None, docstring.details.split("\n\n")):
        paragraphs.append("")
        # indented lines are equations, and stay as they are; so do the items of a list
        for part in re.split(r"(^  .*$)|\n(?=- )", paragraph, flags=re.MULTILINE):
            if part and part.strip():
                paragraphs.append(part if part.startswith("  ") else " ".join(part.split()))
    for heading, note in docstring.notes.items():
        paragraphs += ["", f"{heading}: {' '.join(note.split())}"]
    if entry.options.model_fields:
        paragraphs.append("")
    descriptions = describe_arguments(entry.component)
    for name, field in entry.options.model_fields.items():
        default = "required" if field.is_required() else f"default {field.default!r}"
        paragraphs.append(f"{name} ({default}): {descriptions.get(name, '')}".removesuffix(": "))
    return paragraphs if paragraphs[0] else paragraphs[1:]


def _print_entry(name: str, texts: Sequence[str]) -> None:
    """Print a name, and next to it texts in lines that fit the terminal."""
    room = max(shutil.get_terminal_size().columns - 26, 30)
    lines = []
    for text in texts:
        if not text or text.startswith("  "):  # an empty line, or an equation
            lines.append(text)
        else:
            lines += textwrap.wrap(text, room, break_on_hyphens=False)
    if len(name) > 22:
        print(f"  {name}")
        name = ""
    for line in lines:
        print(f"  {name:<24}{line}".rstrip())
        name = ""


def completion(options: argparse.Namespace) -> int:
    """Print a shell's completion script, with the names of the present built-in suites."""
    import shtab

    from teleport_bench.cli.parser import build_parser

    parser = build_parser()
    suites = " ".join(built_in())
    preamble: Any = {
        "bash": f'''_teleport_suites() {{
  compgen -W "{suites}" -- "$1"
  compgen -f -X '!*.toml' -- "$1"
  compgen -d -- "$1"
}}''',
        "zsh": f"""_teleport_suites() {{
  _alternative 'suites:suite:({suites})' 'files:suite file:_files -g "*.toml"'
}}""",
    }
    complete = dict.fromkeys(preamble, "_teleport_suites")
    (commands,) = (a for a in parser._actions if isinstance(a, argparse._SubParsersAction))
    for command in commands.choices.values():
        for action in command._actions:
            if action.dest == "suite":
                action.complete = complete
            elif action.metavar in ("FILE", "DIR"):
                action.complete = shtab.FILE if action.metavar == "FILE" else shtab.DIRECTORY
    print(shtab.complete(parser, options.shell, preamble=preamble))
    return OK


def theory(options: argparse.Namespace) -> int:
    """Compute the convergence bounds and the best k from theory, then write and print them."""
    # imported here, since they load matplotlib, which `list` and `env` do not need
    from teleport_bench.cli.report import show, write
    from teleport_bench.report.items.rates import build
    from teleport_bench.report.stored_reports import Report
    from teleport_bench.spec.theory import TheorySpec
    from teleport_bench.suite.toml import SourceMap

    settings = {key: getattr(options, key) for key in TheorySpec.model_fields}
    settings = {key: value for key, value in settings.items() if value is not None}
    spec = SourceMap("theory", "").validated(TheorySpec, settings)
    tables, files = build(spec)
    write(options.out / "theory", Report.THEORY, files)
    show(tables)
    print(f"\nTables and a figure: {options.out / 'theory'}")
    return OK


def env(options: argparse.Namespace) -> int:
    """Print the facts about the code and this machine that are stored with every run."""
    from teleport_bench.execution.device import pick_device
    from teleport_bench.record.provenance import code, environment

    facts = {"code": code(), "environment": environment(pick_device(options.device))}
    print(json.dumps(facts, indent=2))
    return OK
