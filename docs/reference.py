"""Writes the pages of docs/reference; run it after changing docstrings, settings or commands.

Suite keys come from the descriptions of their pydantic fields, components from the registries, and
commands from the argument parser. The Python pages have the signatures and docstrings of the public
names. With `--check`, outdated pages are named but not written.
"""

from __future__ import annotations

import annotationlib
import argparse
import ast
import functools
import importlib
import inspect
import itertools
import json
import re
import sys
import textwrap
import types
import typing
from collections.abc import Callable, Container, Iterable, Mapping
from enum import Enum
from importlib import metadata
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

from packaging.requirements import Requirement
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from teleport_bench.cli.parser import build_parser
from teleport_bench.conditions.network import Network
from teleport_bench.core.docstrings import Docstring, describe_arguments
from teleport_bench.core.metrics import AXIS_LABELS, METRICS
from teleport_bench.core.registry import ALGORITHMS, KINDS, Entry, Registry
from teleport_bench.core.strict_model import ROUNDS, StrictModel
from teleport_bench.spec.run import RunSpec
from teleport_bench.suite.keys import ITEMS, Method, SuiteSpec

TABLES: dict[str, tuple[type[BaseModel], str]] = {
    "A suite": (SuiteSpec, "The top level of the file."),
    "[run]": (RunSpec, "Settings of every run; `[grid]`, `[[method]]` and `--set` take them too."),
    "[[method]]": (Method, "Any key of `[run]` is valid here, too."),
    "[network]": (Network, "The simulated network; a table, figure or claim may override keys."),
}
"""Headings, each with the model of its keys. Models of nested tables follow after them."""

LINE_LENGTH = 88
"""A longer signature gets a line for each parameter."""

LIMITS = {"ge": "≥", "gt": ">", "le": "≤", "lt": "<"}
TYPE_NAMES = {int: "integer", float: "number", str: "string", bool: "boolean", Any: "any value"}
DERIVED_FIELDS = {"losses", "scale_note", "search", "run", "others"}
"""Fields that are not keys of a file, since they follow from others."""
INTERNAL_SETTINGS = {"share", "budget", "storage"}
"""The settings of a run that nobody has to write. docs/reference/files.md describes them."""
ITEM_KEYS = "name where network paper derived assumed caption methods style".split()  # noqa: SIM905
"""The keys that tables, figures and the other items of a report share, and that are listed once."""


class PythonPage(NamedTuple):
    """A page of the Python reference."""

    title: str
    introduction: str
    sections: dict[str, str]
    """The public names under each heading, separated by spaces, the most important first."""

    @property
    def names(self) -> list[str]:
        """All names of the page, in their order."""
        return " ".join(self.sections.values()).split()


PACKAGES = {"tb": "teleport_bench", "tk": "teleport_kernels"}

PYTHON_PAGES = {
    "running.md": PythonPage(
        "Running",
        "Describe runs and execute them. [The guide](../guides/run.md#from-python) has examples.",
        {
            "Runs": "tb.run tb.run_fleet tb.RunSpec tb.from_module tb.topology",
            "Suites": "tb.run_suite tb.Suite",
            "The benchmark": "tb.rank tb.Ranking",
            "Costs and budgets": "tb.with_budget tb.simulate tb.Network",
            "Live curves": "tb.Callback tb.TensorBoard tb.MLflow tb.WandB",
            "Distributed mode": "tb.Node",
            "Errors and warnings": "tb.UserError tb.TeleportWarning",
        },
    ),
    "results.md": PythonPage(
        "Results",
        "Read what runs and suites have measured, and save their models.",
        {
            "Of a suite": "tb.load_results tb.LoadedResults",
            "Of a run": "tb.Record tb.to_frame",
            "Trained models": "tb.save_models tb.load_state_dict",
        },
    ),
    "plugins.md": PythonPage(
        "Plugins",
        "Base classes and registries for [your own components](extending.md).",
        {
            "Algorithms": "tb.Algorithm tb.Round tb.Layers tb.Range",
            "Parts of a round": "tb.Optimizer tb.Compressor tb.MixingRule tb.Topology",
            "Data and problems": "tb.Dataset tb.metric tb.Problem tb.FleetProblem",
            "Registries": "tb.load_plugin tb.ALGORITHMS tb.COMPRESSORS tb.DATA tb.LOSSES "
            "tb.MIXINGS tb.MODELS tb.OPTIMIZERS tb.PARTITIONS tb.PROBLEMS tb.SCHEDULES "
            "tb.TOPOLOGIES",
        },
    ),
    "kernels.md": PythonPage(
        "Kernels",
        "The [mixing kernels](../../kernels/README.md), which also work without `teleport_bench`.",
        {
            "Torch modules": "tk.Nodes tk.GossipSGD tk.as_rows tk.ModuleRows",
            "Operations": "tk.gossip_mix tk.teleport_mix tk.sgd_mix tk.consensus",
            "Matrices": "tk.Mixing tk.block_diag",
            "Backends": "tk.backend tk.TeleportWarning",
        },
    ),
}
"""The pages by their files. Each name in `__all__` of the two packages is on one of them."""

PUBLIC_IN_MODULES = {
    "algorithms.base": ("Round", "State"),
    "core.metrics": ("METRICS", "Metric"),
    "core.registry": ("ROUNDS",),
    "core.seeds": ("generator",),
    "data": ("Samples", "Split", "split_by_class"),
    "distributed.threads": ("Mailboxes",),
    "problems": ("worlds_of",),
    "topologies": ("metropolis_hastings", "static"),
}
"""The public names that are imported from modules of `teleport_bench`."""


def anchor(text: str) -> str:
    """Return the address of a heading or key within its page."""
    return re.sub(r"[^\w]+", "-", text.lower()).strip("-")


def table(headings: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """Return a Markdown table."""
    headings = list(headings)
    lines = [headings, ["---"] * len(headings), *rows]
    return "\n".join(f"| {' | '.join(_cell(cell) for cell in line)} |" for line in lines) + "\n"


def _cell(text: str) -> str:
    return re.sub(r"\s+", " ", text).replace("|", "\\|").strip()


def prose(text: str) -> str:
    """Escape a string for Markdown, leaving `code` and URLs to be displayed as such."""
    parts = re.split(r"(`[^`]+`|https?://[^\s<>]*[^\s<>.,;:)])", text)
    parts[::2] = [re.sub(r"([*<\[\]_])", r"\\\1", part) for part in parts[::2]]
    parts[1::2] = [part if part.startswith("`") else f"<{part}>" for part in parts[1::2]]
    return "".join(parts)


def paragraphs(text: str) -> list[str]:
    """Convert the paragraphs of a docstring to Markdown; indented equations keep their lines."""
    blocks = []
    for paragraph in text.split("\n\n"):
        if paragraph.startswith("- "):  # a list, whose items may continue in indented lines
            blocks.append(prose(paragraph))
            continue
        for is_indented, lines in itertools.groupby(
            paragraph.splitlines(), lambda line: line.startswith("  ")
        ):
            block = "\n".join(lines)
            if is_indented:
                blocks.append(f"```text\n{textwrap.dedent(block)}\n```")
            else:
                blocks.append(prose(block))
    return blocks


def description(documented: Any) -> str:
    """Return a docstring as Markdown, without the sections that only concern Python callers."""
    docstring = Docstring.parse(inspect.getdoc(documented) or "")
    blocks = [prose(docstring.summary), *paragraphs(docstring.details)]
    for heading, note in docstring.notes.items():
        blocks += [f"**{heading}**", *paragraphs(note)]
    return "\n\n".join(blocks) + "\n"


class Words:
    """Describes types in words, with links to the tables of models and to lists of components.

    Attributes:
        models: The models that were linked to so far, each of which needs a table on the page.
    """

    def __init__(self) -> None:
        self.models: list[type[BaseModel]] = []

    def of_field(self, field: FieldInfo) -> str:
        """Describe the values that a key takes."""
        return self._limited(self.of(field.annotation), field.metadata)

    def of(self, kind: Any) -> str:
        """Describe the values of a type."""
        origin = get_origin(kind)
        arguments = get_args(kind)
        if origin is Annotated:
            return self._limited(self.of(arguments[0]), arguments[1:])
        if origin is Literal:
            return " or ".join(f"`{json.dumps(value)}`" for value in arguments)
        if origin in (Union, types.UnionType):
            return " or ".join(self.of(each) for each in arguments if each is not type(None))
        if origin in (list, tuple):
            return f"list of {self.of(arguments[0])}" if arguments else "list"
        if inspect.isclass(kind) and issubclass(kind, BaseModel):
            if kind not in self.models:
                self.models.append(kind)
            return f"table [`{_heading(kind)}`](#{anchor(_heading(kind))})"
        if origin is dict or (inspect.isclass(kind) and issubclass(kind, Mapping)):
            return "table"
        if inspect.isclass(kind) and issubclass(kind, Enum):
            return " or ".join(f'`"{each.value}"`' for each in kind)
        return TYPE_NAMES.get(kind, getattr(kind, "__name__", str(kind)))

    def _limited(self, words: str, metadata: Iterable[Any]) -> str:
        """Refine the description of a type by its annotations: a registry, a unit or bounds."""
        limits = []
        for annotation in metadata:
            registry = getattr(getattr(annotation, "func", None), "__self__", None)
            if isinstance(registry, Registry):
                section = f"components.md#{anchor(_plural(registry.kind))}"
                words = f"[{registry.kind}]({'methods.md' if registry is ALGORITHMS else section})"
            if annotation is ROUNDS:
                words = "rounds"
            parts = getattr(annotation, "metadata", [annotation])
            for part in parts:
                for name, sign in LIMITS.items():
                    value = getattr(part, name, None)
                    if isinstance(value, int | float) and abs(value) < 2**31 - 1:
                        limits.append(f"{sign} {value:,.10g}")
        return f"{words} {', '.join(limits)}" if limits else words


def _heading(model: type[BaseModel]) -> str:
    """Return the heading for the keys of a model: the name of its table in a suite file."""
    headings = {each: heading for heading, (each, _) in TABLES.items()}
    for name, field in SuiteSpec.model_fields.items():
        kind = field.annotation
        if model in get_args(kind) or model is kind:
            headings.setdefault(model, f"[[{name}]]" if get_origin(kind) is list else f"[{name}]")
    return headings.get(model, model.__name__)


def _plural(kind: str) -> str:
    return {"loss": "losses", "topology": "topologies"}.get(kind, f"{kind}s")


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "**required**"
    value = field.get_default(call_default_factory=True)
    if isinstance(value, BaseModel) or value in (None, "", (), [], {}):
        return ""
    return f"default `{json.dumps(value, default=str)}`"


def keys(model: type[BaseModel], words: Words, without: Container[str] = ()) -> str:
    """Return the table of a model's keys, with the description, type and default of each."""
    rows = [
        _row(name, field.description or "", field, words)
        for name, field in model.model_fields.items()
        if name not in without
        and (name not in DERIVED_FIELDS or (model is SuiteSpec and name == "run"))
    ]
    return table(("key", "description"), rows)


def _row(name: str, meaning: str, field: FieldInfo, words: Words) -> tuple[str, str]:
    """Return the cells for a key or option; its type and default go below its description."""
    facts = f"*{words.of_field(field)}*"
    if default := _default(field):
        facts += f"; {default}"
    return f"`{name}`", f"{prose(meaning)}<br>{facts}" if meaning else facts


def suite_page() -> str:
    """Return the page of every key of a suite file."""
    words = Words()
    page = [
        "# Keys of a suite\n",
        "These are the keys of a suite file, except for a few [internal ones]"
        "(files.md#internal-keys). An unknown key is refused, with its line and the most similar "
        "valid key. The [algorithms](methods.md) and the [other components](components.md) have "
        "their own pages.\n",
    ]
    words.models = [model for model, _ in TABLES.values()]
    introductions = dict(TABLES.values())
    items = [get_args(SuiteSpec.model_fields[name].annotation)[0] for name in ITEMS]
    for model in words.models:  # grows while the tables are made
        text = introductions.get(model) or description(model).rstrip()
        without = INTERNAL_SETTINGS if model is RunSpec else set()
        if model is items[0]:
            page += _shared_keys(model, words)
        if model in items:
            without = set(ITEM_KEYS)
            text += " It also has the [keys of every item](#keys-of-every-item)."
        page += [f"## {_heading(model)}\n", text + "\n", keys(model, words, without)]
    page += ["## Metrics\n", "Possible values of `values`, `y` and `metric`.\n"]
    metrics = ((f"`{name}`", m.label, m.better) for name, m in METRICS.items())
    page += [table(("metric", "what it is", "better"), metrics)]
    page += [
        "## Axes\n",
        "Possible values of `x`, besides any setting of the runs by its dotted key.\n",
    ]
    time = "simulated time: in seconds if `[network]` has them, otherwise in fast messages"
    axes = ((f"`{name}`", label) for name, label in (AXIS_LABELS | {"time": time}).items())
    return "\n".join([*page, table(("axis", "what it is"), axes)])


def _shared_keys(item: type[BaseModel], words: Words) -> list[str]:
    """Return the section on the keys that all items of a report share."""
    return [
        "## Keys of every item\n",
        "Tables, figures, profiles, timelines and maps have these keys. So do claims, except for "
        "`caption`, `methods` and `style`.\n",
        keys(item, words, without=item.model_fields.keys() - ITEM_KEYS),
    ]


def components_page() -> str:
    """Return the page of all registered components but algorithms, with their options."""
    page = [
        "# Other components\n",
        "Generated from the registries; `teleport-bench list WORD` finds them too. A suite names "
        'one, as in `topology = "ring"`, or gives options as well, as in '
        '`topology = { name = "base", degree = 2 }`. '
        "You can [add your own](extending.md). Algorithms are on the page [Methods](methods.md).\n",
    ]
    words = Words()
    for kind in (kind for kind in KINDS if kind is not ALGORITHMS):
        page.append(f"## {_plural(kind.kind).capitalize()}\n")
        for entry in kind:
            page += [f"### `{entry.name}`\n", description(entry.component)]
            if entry.options.model_fields:
                page.append(options(entry, words))
    if words.models:
        page.append("## Tables within options\n")
    for model in words.models:  # grows while the tables are made
        page += [f"### {_heading(model)}\n", description(model), keys(model, words)]
    return "\n".join(page)


def options(entry: Entry[Any], words: Words) -> str:
    """Return the table of a component's options, described by the `Args` of its docstring."""
    meanings = describe_arguments(entry.component)
    rows = [
        _row(name, meanings.get(name, ""), field, words)
        for name, field in entry.options.model_fields.items()
    ]
    return table(("option", "description"), rows)


def commands_page() -> str:
    """Return the page of all commands with their options."""
    page = [
        "# Commands\n",
        "Generated from the parser, like `teleport-bench COMMAND --help`.\n",
    ]
    (commands,) = (a for a in build_parser()._actions if isinstance(a, argparse._SubParsersAction))
    about = {choice.dest: choice.help or "" for choice in commands._choices_actions}
    for name, command in commands.choices.items():
        page += [f"## `{name}`\n", prose(about[name][:1].upper() + about[name][1:]) + ".\n"]
        page.append(table(("option", "what it does"), map(_option, _options(command))))
    return "\n".join(page)


def _options(command: argparse.ArgumentParser) -> list[argparse.Action]:
    return [
        action
        for action in command._actions
        if action.dest != "help" and action.help != argparse.SUPPRESS
    ]


def _option(action: argparse.Action) -> tuple[str, str]:
    names = ", ".join(action.option_strings)
    value = action.metavar or "|".join(map(str, action.choices or ()))
    if action.nargs == 0 or (not value and not names):
        value = ""
    return f"`{f'{names} {value}'.strip() or action.dest}`", prose(action.help or "")


def _link(name: str, file: str = "") -> str:
    """Return a link to the heading of a Python name, whose address has no dots."""
    return f"[`{name}`]({file}#{name.lower().replace('.', '')})"


def api_page() -> str:
    """Return the page that says what is public, and leads to the pages of the names."""
    pages = (
        (f"[{page.title}]({file})", ", ".join(_link(name, file) for name in page.names))
        for file, page in PYTHON_PAGES.items()
    )
    modules = (
        (f"`teleport_bench.{module}`", ", ".join(f"`{name}`" for name in names))
        for module, names in PUBLIC_IN_MODULES.items()
    )
    return "\n".join(
        [
            "# Python\n",
            "`tb` is `teleport_bench`, and `tk` is `teleport_kernels`.\n",
            table(("page", "names"), pages),
            "## What is public\n",
            "Public are the names above, with their arguments and their members that do not begin "
            "with an underscore, and `tb.__version__`. So are the [keys of a suite](suite.md), the "
            "[components](components.md) with their options, the [commands](commands.md), the "
            "[fields of a record](files.md#a-record), and these names:\n",
            table(("module", "names"), modules),
            "All other names are internal. What is public "
            "[stays compatible](../project/release.md#the-two-promises).\n",
            "A task of the leaderboard with a version, such as `quadratic-v3`, never changes. Its "
            "name without the version means the task that this release has.\n",
        ]
    )


def python_page(page: PythonPage) -> str:
    """Return a page with the signature and the docstring of each of its public names."""
    parts = [
        f"# {page.title}\n",
        f"{page.introduction} This page is generated from the docstrings, and its examples assume "
        "these imports:\n",
        "```python\nimport numpy as np\nimport torch\n\n"
        "import teleport_bench as tb\nimport teleport_kernels as tk\n```\n",
    ]
    for heading, names in page.sections.items():
        parts += [f"## {heading}\n", ", ".join(map(_link, names.split())) + "\n"]
        for name in names.split():
            parts += [f"### `{name}`\n", *documentation(name)]
        if heading == "Registries":
            parts += ["### Members of every registry\n", *members(Registry)]
    return "\n".join(parts)


def documentation(name: str) -> list[str]:
    """Return the paragraphs on a public function, class or registry."""
    alias, _, member = name.partition(".")
    public = getattr(importlib.import_module(PACKAGES[alias]), member)
    if isinstance(public, Registry):
        return [prose(attributes(inspect.getmodule(Registry))[member].description) + "\n"]
    if not inspect.isclass(public):
        return [signature(name, public), *rendered(public.__doc__)]

    docstring = inspect.cleandoc(public.__doc__)
    if public in dict(TABLES.values()):  # its keys are listed once, on the page of suites
        heading = _heading(public)
        docstring = docstring.partition("\nAttributes:\n")[0]
        link = f"Its arguments are the [keys of `{heading}`](suite.md#{anchor(heading)}).\n"
        return [link, *rendered(docstring), *members(public)]
    is_constructed = "__init__" in vars(public) and not typing.is_protocol(public)
    signatures = [signature(name, public.__init__)] if is_constructed else []
    return [*signatures, *rendered(docstring), *members(public)]


def members(owner: type) -> list[str]:
    """Return the paragraphs on the attributes and methods that a class has from our packages."""
    listed: dict[str, Attribute] = {}
    methods: dict[str, Callable[..., Any]] = {}
    for base in owner.__mro__:
        if base is StrictModel or base.__module__.partition(".")[0] not in PACKAGES.values():
            continue
        if not issubclass(base, BaseModel):  # whose fields are in its docstring already
            listed |= {name: each for name, each in attributes(base).items() if name not in listed}
        for name, member in vars(base).items():
            if name.startswith("_") or name in listed or name in methods or not member.__doc__:
                continue
            if isinstance(member, property | functools.cached_property):
                getter = member.fget if isinstance(member, property) else member.func
                docstring = Docstring.parse(inspect.cleandoc(member.__doc__))
                kind = _signature_of(getter).return_annotation
                listed[name] = Attribute(kind, f"{docstring.summary} {docstring.details}")
            elif isinstance(member, types.FunctionType | classmethod | staticmethod):
                methods[name] = getattr(owner, name)

    items = [_item(f"`{name}: {kind}`", text) for name, (kind, text) in listed.items()]
    parts = ["**Attributes and properties**\n", "".join(items)] if items else []
    for name, method in methods.items():
        parts += [f"#### `{owner.__name__}.{name}`\n", signature(name, method)]
        parts += rendered(method.__doc__)
    return parts


class Attribute(NamedTuple):
    """An attribute of a class or module."""

    declaration: str
    """Its type, followed by its default if it has one."""
    description: str


def attributes(owner: Any) -> dict[str, Attribute]:
    """Return the public attributes of a class or module that have a string below them."""
    body = ast.parse(inspect.getsource(owner)).body
    if inspect.isclass(owner):
        body = body[0].body
    documented = {}
    for statement, below in itertools.pairwise(body):
        match statement, below:
            case ast.AnnAssign(ast.Name(name), kind, value), ast.Expr(ast.Constant(str(text))):
                is_plain = value is not None and not isinstance(value, ast.Call)
                default = f" = {ast.unparse(value)}" if is_plain else ""
                if not name.startswith("_"):
                    documented[name] = Attribute(ast.unparse(kind) + default, text)
    return documented


def _signature_of(function: Any) -> inspect.Signature:
    return inspect.signature(function, annotation_format=annotationlib.Format.STRING)


def signature(name: str, function: Callable[..., Any]) -> str:
    """Return the signature of a function or method as a block of code, without `self`."""
    whole = _signature_of(function)
    public = [p for p in whole.parameters.values() if p.name != "self" and p.name[0] != "_"]
    shown = whole.replace(parameters=public)
    if function.__name__ == "__init__":
        shown = shown.replace(return_annotation=inspect.Signature.empty)
    text = shown.format(max_width=LINE_LENGTH - len(name), quote_annotation_strings=False)
    text = re.sub(r"<function .* at 0x\w+>", "...", text)  # an address differs in each process
    return f"```python\n{name}{text}\n```\n"


def rendered(text: str) -> list[str]:
    """Convert a docstring with all its sections to paragraphs of Markdown."""
    docstring = Docstring.parse(inspect.cleandoc(text))
    blocks = [prose(docstring.summary), *paragraphs(docstring.details)]
    for heading, section in docstring.sections.items():
        blocks.append(f"**{heading}**")
        if heading in ("Args", "Attributes", "Raises"):
            entries = (entry.partition(":") for entry in re.split(r"\n(?=\S)", section))
            blocks.append("".join(_item(f"`{name}`", about) for name, _, about in entries).rstrip())
            continue
        for is_code, parts in itertools.groupby(section.split("\n\n"), lambda p: p[:3] == ">>>"):
            part = "\n\n".join(parts)
            blocks += [f"```pycon\n{part}\n```"] if is_code else paragraphs(part)
    return [f"{block}\n" for block in blocks]


def _item(term: str, text: str) -> str:
    """Return an item of a list of definitions, on one line."""
    return f"- {term}: {prose(' '.join(text.split()))}\n"


def licences_page() -> str:
    """Return the page of all packages that are installed with this one, and their licences."""
    packages: dict[str, tuple[str, str, str]] = {}
    waiting = [Requirement("teleport-bench")]
    for requirement in waiting:  # grows while requirements are followed
        try:
            package = metadata.distribution(requirement.name)
        except metadata.PackageNotFoundError:  # the package belongs to another platform
            continue
        key = package.name.lower().replace("_", "-")
        if key in packages:
            continue
        packages[key] = (package.name, package.version, _licence(package.metadata))
        for line in package.requires or []:
            dependency = Requirement(line)
            extras = ("", *requirement.extras)
            if not dependency.marker or any(
                dependency.marker.evaluate({"extra": e}) for e in extras
            ):
                waiting.append(dependency)
    return "\n".join(
        [
            "# Licences\n",
            "What `pip install .` brings, as the packages say themselves. torch's build for CUDA "
            "brings libraries of NVIDIA as well, under licences of their own.\n",
            table(("package", "version", "licence"), (packages[key] for key in sorted(packages))),
        ]
    )


def _licence(about: Any) -> str:
    """Return the licence that a package's metadata names."""
    kinds = [line.rpartition(" :: ")[2] for line in about.get_all("Classifier") or []]
    named = [kind for kind in kinds if "License" in kind]
    return about.get("License-Expression") or ", ".join(named) or about.get("License") or "not said"


PAGES: dict[str, Callable[[], str]] = {
    "api.md": api_page,
    **{file: functools.partial(python_page, page) for file, page in PYTHON_PAGES.items()},
    "suite.md": suite_page,
    "components.md": components_page,
    "commands.md": commands_page,
}
"""The function that writes each page. `build.py` adds the licences, which depend on what is
installed."""


def main() -> int:
    """Write the pages that are out of date, or name them; return the exit code."""
    folder = Path(__file__).parent / "reference"
    pages = {folder / name: make() for name, make in PAGES.items()}
    outdated = [
        path for path in pages if not path.is_file() or path.read_text("utf-8") != pages[path]
    ]
    if "--check" in sys.argv[1:]:
        for path in outdated:
            print(f"{path} is out of date: run python docs/reference.py")
        return bool(outdated)
    folder.mkdir(exist_ok=True)
    for path in outdated:
        path.write_text(pages[path], "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
