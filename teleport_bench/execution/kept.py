"""Saves and loads the trained models of runs."""

from __future__ import annotations

import contextlib
import copy
import hashlib
import os
import shutil
import tempfile
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from teleport_bench.core.errors import UserError, first_line
from teleport_bench.core.files import replacing
from teleport_bench.core.registry import MODELS
from teleport_bench.data.tokenizer import Tokenizer
from teleport_bench.gradients.module import ModuleRows
from teleport_bench.gradients.states import frozen_names
from teleport_bench.models.pretrained import Pretrained
from teleport_bench.problems.learning import Learning
from teleport_bench.record.schema import Keep, Record
from teleport_bench.record.store import refuse_link, writing
from teleport_bench.spec.components import problem_of
from teleport_bench.spec.run import RunSpec

MODELS_FOLDER = "models"
"""The folder of a suite's models, next to its report."""

FROZEN = "teleport_bench.frozen"
"""The key in the metadata of a state dict that names the file with its frozen parameters."""


def save_models(record: Record, folder: str | Path, *, share_frozen: bool = False) -> list[Path]:
    """Write the models that a run has kept.

    The mean model is the state dict `RUN.pt`, and the local models are `RUN-0.pt`, `RUN-1.pt`, ..
    Models of the kind `pretrained` are folders `RUN`, `RUN-0`, .. for `from_pretrained` of peft or
    transformers.

    Args:
        record: The result of a run with the option `keep`, in this process.
        folder: The folder for the files.
        share_frozen: Write the frozen parameters once for all models in the folder, and leave them
            out of each state dict. Only `tb.load_state_dict` then reads a complete model.

    Returns:
        The path of the mean model, then those of the local models.

    Raises:
        UserError: If the run has no models, or if the folder cannot be written.

    Example:
        >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
        >>> record = tb.run(spec, "cpu", keep="mean")
        >>> paths = tb.save_models(record, "models")
        >>> [path.name for path in paths] == [f"{record.id}.pt"]
        True
    """
    mean = record.state_dict()
    module = _module_of(record)
    names = [record.id, *(f"{record.id}-{row}" for row in range(len(record.models) - 1))]
    suffix = "" if isinstance(module, Pretrained) else ".pt"
    paths = [Path(folder, name + suffix) for name in names]
    with writing(Path(folder)):
        if isinstance(module, Pretrained):
            tokenizer = _tokenizer_of(record)
            for state, path in zip(record.models, paths, strict=True):
                _save_pretrained(module, state, tokenizer, path)
            return paths
        frozen_keys = frozen_names(module) if share_frozen and module is not None else set()
        frozen = {name: tensor for name, tensor in mean.items() if name in frozen_keys}
        frozen_file = _save_frozen(frozen, Path(folder)) if frozen else None
        for state, path in zip(record.models, paths, strict=True):
            with replacing(path) as file:
                torch.save(_without(state, frozen, frozen_file) if frozen_file else state, file)
    return paths


def load_state_dict(path: str | Path) -> dict[str, Any]:
    """Read a model that a suite or `save_models` has written, with any shared frozen parameters.

    Args:
        path: A file such as `results/SUITE/models/RUN.pt`. Reading it executes no code.

    Returns:
        The complete state dict, on the CPU, as in `module.load_state_dict(tb.load_state_dict(..))`.

    Raises:
        UserError: If the file, or the one with its frozen parameters, is missing or damaged.

    Example:
        >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
        >>> record = tb.run(spec, "cpu", keep="mean")
        >>> path = tb.save_models(record, "models")[0]
        >>> tb.load_state_dict(path).keys() == record.state_dict().keys()
        True
    """
    state = _read(Path(path), "choose a file RUN.pt in the folder models of a suite")
    if link := getattr(state, "_metadata", {}).pop(FROZEN, None):
        frozen_path = Path(path).with_name(link["file"])
        state.update(_read(frozen_path, f"copy it next to {path}, whose frozen parameters it has"))
    return state


def count_unkept(records: Iterable[Record], folder: Path, keep: Keep) -> int:
    """Count the finished runs whose trained models were not saved, as they ran without `keep`.

    Args:
        records: The records of the reported runs.
        folder: The folder of the models.
        keep: The models that should be there.

    Returns:
        The number of these runs.
    """
    finished = {record.id for record in records if record.status == "finished"}
    present = {path.name.removesuffix(".pt") for path in folder.glob("*")}
    return sum((f"{run}-0" if keep == "rows" else run) not in present for run in finished)


def copy_models(source: Path, target: Path, skipped: Collection[str] = ()) -> None:
    """Copy the models of a report that another report of the same suite lacks.

    Args:
        source: The folder of the report that has them.
        target: The folder of the other report.
        skipped: The ids of runs whose models are not copied.

    Raises:
        UserError: If a folder of models is a link, or if the target cannot be written.
    """
    refuse_link(source / MODELS_FOLDER)
    refuse_link(target / MODELS_FOLDER)
    with writing(target):
        for path in sorted((source / MODELS_FOLDER).rglob("*")):
            relative = path.relative_to(source)
            is_unfinished = any(part.startswith(".") for part in relative.parts)
            refuse_link(path)
            if relative.parts[1].removesuffix(".pt").partition("-")[0] in skipped:
                continue
            if path.is_file() and not is_unfinished and not (target / relative).exists():
                with path.open("rb") as original, replacing(target / relative) as file:
                    shutil.copyfileobj(original, file)


def _module_of(record: Record) -> nn.Module | None:
    """Return the module that a run has trained; None if its model is not a module."""
    problem = problem_of(record._models.spec or RunSpec.model_validate(record.spec))
    network = problem.network if isinstance(problem, Learning) else None
    return network.module if isinstance(network, ModuleRows) else None


def _tokenizer_of(record: Record) -> Tokenizer | None:
    """Return the tokenizer that a run's data name, or else that of its model, if it has one."""
    model = record.spec["problem"]["model"]
    data = record.spec["problem"]["data"]
    with contextlib.suppress(UserError):  # a folder may have none, if the user has made the tokens
        if data.get("tokenizer"):
            return Tokenizer(data["tokenizer"], data.get("tokenizer_revision"))
        if MODELS.built_in_name(model) == "pretrained":
            return Tokenizer(model["source"], model["revision"])
    return None


def _save_pretrained(
    module: Pretrained, state: Mapping[str, Tensor], tokenizer: Tokenizer | None, path: Path
) -> None:
    """Save a model of transformers or peft, in a temporary folder that is then renamed."""
    refuse_link(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{path.name}.", dir=path.parent) as scratch:
        unfinished = Path(scratch, path.name)
        module.save(state, unfinished)
        if tokenizer:
            tokenizer.save(unfinished)
        for file in unfinished.glob("*.safetensors"):
            # safetensors ignores the umask, which the new folder shows
            file.chmod(unfinished.stat().st_mode & 0o666)
        if path.is_dir():  # it may also have files of the user
            shutil.copytree(unfinished, path, copy_function=os.replace, dirs_exist_ok=True)
        else:
            unfinished.rename(path)


def _save_frozen(frozen: Mapping[str, Tensor], folder: Path) -> str:
    """Write frozen parameters unless the folder has the same ones, and return the file's name."""
    digest = hashlib.sha256()
    for name, tensor in frozen.items():
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}".encode())
        digest.update(tensor.to_dense().contiguous().view(-1).view(torch.uint8).numpy().data)
    path = folder / f"frozen-{digest.hexdigest()[:12]}.pt"
    if not path.exists():
        with replacing(path) as file:
            torch.save(frozen, file)
    return path.name


def _without(state: Mapping[str, Any], frozen: Mapping[str, Tensor], file: str) -> dict[str, Any]:
    """Remove the frozen parameters from a state dict, and note which file has them."""
    trained = OrderedDict((name, value) for name, value in state.items() if name not in frozen)
    metadata = copy.copy(getattr(state, "_metadata", {}))
    metadata[FROZEN] = {"file": file}
    trained._metadata = metadata  # type: ignore[attr-defined]
    return trained


def _read(path: Path, remedy: str) -> dict[str, Any]:
    """Return the state dict in a file."""
    if path.is_dir():
        raise UserError(
            f"{path} is a folder: load a pretrained model with from_pretrained of peft or "
            f"transformers, or {remedy}"
        )
    try:
        state = torch.load(path, "cpu", weights_only=True)
    except Exception as error:  # torch has no single type for damaged files
        raise UserError(f"cannot read {path} ({first_line(error):.200}): {remedy}") from error
    if not isinstance(state, dict):
        raise UserError(f"{path} has a {type(state).__name__}, expected a state dict: {remedy}")
    return state
