"""The command `new`: writes a folder with a comparison that is ready to run, from templates/."""

from __future__ import annotations

import argparse
import math
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jinja2
import numpy as np

from teleport_bench.cli import OK
from teleport_bench.core import shell
from teleport_bench.core.errors import UserError, counted, first_few
from teleport_bench.core.files import path_from
from teleport_bench.core.registry import DATA
from teleport_bench.data import Dataset, load
from teleport_bench.data.survey import propose
from teleport_bench.suite.toml import value_of_option
from teleport_bench.suite.toml_writer import toml_value

TEMPLATES = Path(__file__).with_name("templates")

README_CELLS: dict[str, dict[str, Any]] = {
    "suite.toml": {
        "data": "MNIST",
        "problem": '{ problem.data = "mnist", rounds = 1000 }',
        "nodes": 16,
        "duration": "3 minutes",
        "graphs": ["one_peer_ring", "base-2"],
    },
    "cifar10.toml": {
        "data": "CIFAR-10",
        "problem": '{ problem.data = "cifar10", problem.augment = "crop_flip", rounds = 5000 }',
        "nodes": 256,
        "duration": "22 hours",
        "graphs": ["one_peer_ring", "exponential", "base-2"],
    },
}
"""The parts of versus/trained that `--method` offers: a cheap one, and the README's table. The
durations are those of templates/method.py, the second as `--dry-run` times it."""

MIN_SAMPLES = 16  # for training; fewer leave next to nothing for four nodes and for testing
MIN_SHARD = 16  # samples of a node, if the data allow it
EPOCHS = 25  # of D-SGD, within the limits on the rounds


def new(options: argparse.Namespace) -> int:
    """Write the folder, and print what the data contain and the command that runs the comparison.

    Raises:
        UserError: If the options do not fit together, the data cannot be used, or a file exists.
    """
    folder: Path = options.folder
    if not (options.data or options.method):
        raise UserError(
            "new needs something to compare: add --data with a table, a folder of images or a "
            "name such as fashion_mnist, or --method for your own algorithm"
        )
    if not options.data and (options.target or options.data_options):
        raise UserError("--target and --option describe your data: add --data, or remove them")
    suites = ["suite.toml"] if options.data else [*README_CELLS]
    plugins = ["model.py"] * bool(options.data) + ["method.py"] * options.method
    _refuse_existing(folder, [*suites, *plugins])  # before large data are read

    label = _label_of(folder) if options.method else None
    files = {"method.py": _template("method.py")} if options.method else {}
    if options.data:
        files |= _files_for_data(options, label)
    else:
        title = f"{label} against D-SGD and TELEPORTATION"
        for name, cell in README_CELLS.items():
            files[name] = _render("method.toml.j2", title=title, label=label, **cell)
    _write(folder, files)
    print(f"Wrote {', '.join(str(folder / name) for name in (*suites, *plugins))}.")

    for name in suites:
        purpose = "Tune and compare the methods"
        if not options.data:
            text = (
                "Train only your method, for {data} on {nodes} nodes (about {duration} on a core)"
            )
            purpose = text.format(**README_CELLS[name])
        print(f"\n{purpose}:\n  {_run_command(folder, name, plugins)}")
    print(
        "\nAdd --dry-run to see how long it takes here, or --executor processes to use all cores."
    )
    return OK


def _files_for_data(options: argparse.Namespace, label: str | None) -> dict[str, str]:
    """Read and describe the user's data, and return the suite and the model that suit them."""
    path = Path(options.data).expanduser()
    is_path = os.path.exists(path)  # noqa: PTH110 - pathlib raises for a name too long
    source = str(path.resolve()) if is_path else options.data
    try:
        choice, notes = propose(source, options.target, _parsed(options.data_options))
        dataset = load(DATA.resolve(choice))
    except UserError as error:
        if not re.search(r"option '\w+'|\w+ = ", str(error)):
            raise
        raise UserError(f"{error}\nTo set an option, add --option KEY=VALUE.") from None
    name = path.resolve().name if is_path else options.data
    _check_usable(dataset, name)
    print(f"{name}: {_describe(dataset, options.target)}", *notes, sep="\n")
    if is_path:  # with a leading dot, it is never looked for under --data
        relative = path_from(options.folder.resolve(), source)
        is_explicit = relative.startswith("../") or Path(relative).is_absolute()
        choice["source"] = relative if is_explicit else f"./{relative}"
    has_classes = dataset.n_classes is not None
    sizes = _sizes_for(dataset)
    what = "accuracy" if has_classes else "RMSE"
    suite = _render(
        "data.toml.j2",
        title=f"TELEPORTATION against D-SGD on {name}",
        caption=f"Test {what} of the local models on {name}. GM is gossiped momentum.",
        data=choice,
        has_classes=has_classes,
        metric=f"{what.lower()}_rows",
        label=label,
        **sizes,
    )
    print(
        "{nodes} nodes train for {rounds} rounds, in TELEPORTATION {active} at a time.".format(
            **sizes
        )
    )
    model = "image_model.py" if dataset.has_pixels else "vector_model.py"
    return {"suite.toml": suite, "model.py": _template(model)}


def _parsed(assignments: list[str]) -> dict[str, Any]:
    """Parse the values of `--option`."""
    options = {}
    for text in assignments:
        key, equals, value = text.partition("=")
        if not equals:
            raise UserError(f"--option needs KEY=VALUE, as in --option size=16, got {text!r}")
        options[key.strip()] = value_of_option(f"--option {key}", value)
    return options


def _check_usable(dataset: Dataset[Any], name: str) -> None:
    """Raise UserError unless the templates can train and tune on a data set."""
    targets = dataset.train.targets
    if not (isinstance(targets, np.ndarray) and targets.size == len(targets)):
        raise UserError(
            f"{name} does not have one class or number for each sample: choose other data, or "
            "write a suite as docs/guides/models.md shows"
        )
    if len(dataset.train) < MIN_SAMPLES or not len(dataset.validation):
        raise UserError(
            f"{name} has {counted(len(dataset.train), 'sample')} for training and "
            f"{len(dataset.validation)} for tuning, expected at least {MIN_SAMPLES} and 1: add some"
        )
    if (targets == targets[0]).all():
        raise UserError(f"all samples of {name} have the same target: choose another one")


def _describe(dataset: Dataset[Any], target: str | None) -> str:
    """Say how many samples a data set has, what a model gets, and what it predicts."""
    if dataset.has_pixels:
        channels, height, width = dataset.input_shape
        inputs = f"{'grey' if channels == 1 else 'colour'} images of {width} x {height} pixels"
    else:
        inputs = f"samples with {counted(math.prod(dataset.input_shape), 'input')}"
    if dataset.n_classes is None:
        predicted = "is a number"
    else:
        labels = f" ({first_few([*map(str, dataset.labels)])})" if dataset.labels else ""
        predicted = f"has {dataset.n_classes} classes{labels}"
    train, validation, test = map(len, (dataset.train, dataset.validation, dataset.test))
    return (
        f"{train + validation + test:,} {inputs}. The target{f' {target!r}' * bool(target)} "
        f"{predicted}.\n"
        f"{train:,} are for training, {validation:,} for tuning, and {test:,} for testing."
    )


def _sizes_for(dataset: Dataset[Any]) -> dict[str, int]:
    """Choose n, k and the rounds, so that nodes have enough data and all takes about a minute."""
    n_samples = len(dataset.train)
    is_wide = math.prod(dataset.input_shape) > 256
    nodes = 2 ** int(math.log2(np.clip(n_samples // MIN_SHARD, 4, 32 if is_wide else 64)))
    rounds = np.clip(round(EPOCHS * n_samples / (8 * nodes), -2), 100, 200 if is_wide else 400)
    return {"nodes": nodes, "active": max(2, nodes // 4), "rounds": int(rounds)}


def _label_of(folder: Path) -> str:
    """Name the user's method after its folder, without signs of patterns and placeholders."""
    name = " ".join(re.findall(r"[\w+.-]+", folder.resolve().name))[:40]
    return f"my {name}".strip() if not name or name.startswith("D-SGD") else name


def _template(name: str) -> str:
    return (TEMPLATES / name).read_text("utf-8")


def _render(template: str, **values: Any) -> str:
    """Fill in the template of a suite."""
    environment = jinja2.Environment(
        trim_blocks=True, keep_trailing_newline=True, undefined=jinja2.StrictUndefined
    )
    environment.filters["toml"] = toml_value
    return environment.from_string(_template(template)).render(values)


def _refuse_existing(folder: Path, names: list[str]) -> None:
    """Raise UserError if a folder has one of these files."""
    if existing := [name for name in names if os.path.lexists(folder / name)]:
        raise UserError(
            f"{folder} already has {', '.join(existing)}, and new never overwrites a file: choose "
            "another folder"
        )


def _write(folder: Path, files: Mapping[str, str]) -> None:
    """Create the folder and its files."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            with (folder / name).open("x", encoding="utf-8") as file:
                file.write(text)
    except OSError as error:
        raise UserError(
            f"cannot write to {folder}: {error.strerror}; choose another folder"
        ) from None


def _run_command(folder: Path, suite: str, plugins: list[str]) -> str:
    """Return the command that runs a suite of the folder, and keeps its results there."""
    if str(folder).startswith("-"):
        folder = folder.absolute()  # or it would be read as an option
    words = ["teleport-bench", "run", str(folder / suite)]
    for name in plugins:
        words += ["--plugin", str(folder / name)]
    return shell.join([*words, "--out", str(folder / "results")])
