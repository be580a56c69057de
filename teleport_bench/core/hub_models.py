"""Loads models and tokenizers with transformers, from the Hugging Face hub or from a folder."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, NoReturn

from pydantic import Field
from torch import nn

from teleport_bench.core.errors import UserError, first_line
from teleport_bench.core.shell import install_extra

ModelSource = Annotated[str, Field(min_length=1, max_length=4096)]
"""The id of a model on the hub, or the path of a folder that `save_pretrained` has written."""

HUB_ID = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")

HUB_KERNELS = "USE_HUB_KERNELS"
"""The environment variable of transformers by which users ask for kernels from the hub."""

QUANTIZED_BY_HUB_KERNELS = ("eetq", "fbgemm_fp8", "fp8", "gguf", "metal", "mxfp4", "mxfp8", "nvfp4")
"""The methods of quantization whose layers download their kernels when they are first called."""

_downloaded: set[tuple[str, str, str | None]] = set()
"""The models that this process has already loaded. They are in the local cache, so the hub need not
be contacted again.
"""


def require(package: str) -> None:
    """Check that an optional package for pretrained models, such as transformers, is installed.

    Args:
        package: Its name.

    Raises:
        UserError: If it is missing.
    """
    if importlib.util.find_spec(package) is None:
        raise UserError(
            f"pretrained models need the package {package}: {install_extra('pretrained')}"
        )


def load_pretrained(auto_class: str, source: str, revision: str | None, **options: Any) -> Any:
    """Load a model or a tokenizer. No code of the hub runs, unless `wants_hub_kernels`.

    Args:
        auto_class: The name of a class of transformers, such as "AutoTokenizer".
        source: A hub id or a folder. An existing folder is preferred.
        revision: A commit, tag or branch on the hub; None for the main branch.
        **options: Further arguments of `from_pretrained`.

    Returns:
        The result of `from_pretrained`.

    Raises:
        UserError: If transformers is missing, or cannot load the source.
    """
    require("transformers")
    place = _folder_or_hub_id(source, revision)
    import transformers

    key = auto_class, place, revision
    refuses_kernels = auto_class.startswith("AutoModel") and not wants_hub_kernels()
    if refuses_kernels:  # the model's config.json may name kernels of the hub as implementations
        options |= {"use_kernels": False, "attn_implementation": None}
        options |= {"experts_implementation": None}
    try:
        with quietly(), _refusing_hub_kernels() if refuses_kernels else contextlib.nullcontext():
            loaded = getattr(transformers, auto_class).from_pretrained(
                place,
                revision=revision,
                local_files_only=key in _downloaded,
                trust_remote_code=False,
                **options,
            )
    except MemoryError:
        raise
    except Exception as error:  # each format of files has its own errors
        if Path(place).is_absolute():
            remedy = "use a folder that save_pretrained has written"
        else:
            remedy = "check the id and the connection to the hub, or give the path of a folder"
        raise UserError(
            f"{auto_class} cannot load '{source}' ({type(error).__name__}: "
            f"{first_line(error):.300}): {remedy}"
        ) from error
    _downloaded.add(key)
    if refuses_kernels:
        _refuse_quantized(loaded[0] if isinstance(loaded, tuple) else loaded, source)
    return loaded


def wants_hub_kernels() -> bool:
    """Whether the user has asked for kernels from the hub, which transformers uses by default."""
    return os.environ.get(HUB_KERNELS, "").upper() in ("1", "ON", "TRUE", "YES")


def switch_off_hub_kernels(module: nn.Module) -> None:
    """Keep the models of transformers in a module from downloading kernels, unless the user asks.

    They would do so in `train()` and `eval()`, once they are on a GPU.
    """
    modeling = sys.modules.get("transformers.modeling_utils")
    if modeling is None or wants_hub_kernels():
        return
    for layer in module.modules():
        if isinstance(layer, modeling.PreTrainedModel) and layer.use_kernels:
            layer.use_kernels = False


@contextlib.contextmanager
def _refusing_hub_kernels() -> Iterator[None]:
    """Within this context, let each download of a kernel fail.

    Some architectures, such as RWKV, ignore `use_kernels`, but fall back to torch after an error.
    """
    from unittest import mock

    from transformers.integrations import hub_kernels

    def refuse(name: str, *_: Any, **__: Any) -> NoReturn:
        raise FileNotFoundError(f"{name} is code of the hub, which needs {HUB_KERNELS}=YES")

    with mock.patch.object(hub_kernels, "get_kernel_hub", refuse, create=True):
        yield


def _refuse_quantized(model: Any, source: str) -> None:
    """Raise UserError if a loaded model cannot compute without kernels from the hub."""
    if getattr(model, "is_quantized", False) and (
        getattr(model, "quantization_method", None) in QUANTIZED_BY_HUB_KERNELS
    ):
        raise UserError(
            f"'{source}' is quantized, and would download and run kernels from the hub: use a "
            f"model that is not quantized, or allow that by the variable {HUB_KERNELS}=YES"
        )


def _folder_or_hub_id(source: str, revision: str | None) -> str:
    """Return the absolute path of a folder, or else a hub id."""
    is_folder = False
    with contextlib.suppress(OSError, RuntimeError):  # a name too long, or an unknown ~user
        folder = Path(source).expanduser()
        is_folder = folder.is_dir()
    if is_folder and revision:
        raise UserError(f"'{source}' is a folder, which has no revision: remove revision")
    if is_folder:
        return str(folder.absolute())
    if not HUB_ID.fullmatch(source):
        raise UserError(
            f"'{source:.200}' is neither a folder nor an id on the Hugging Face hub: give the path "
            'of a folder, or an id such as "distilbert/distilgpt2"'
        )
    return source


@contextlib.contextmanager
def quietly() -> Iterator[None]:
    """Hide the progress bars and reports of transformers, since a run loads its model often."""
    from transformers.utils import logging

    verbosity = logging.get_verbosity()
    had_bars = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)
        if had_bars:
            logging.enable_progress_bar()


def padding_of(tokenizer: Any) -> int:
    """Choose the token that fills up short texts.

    Args:
        tokenizer: A tokenizer of transformers.

    Returns:
        Its token for padding, otherwise the one that ends a text, otherwise 0.
    """
    candidates = (tokenizer.pad_token_id, tokenizer.eos_token_id, 0)
    return int(next(token for token in candidates if token is not None))
