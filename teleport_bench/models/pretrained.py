"""Pretrained language models of transformers, trained whole or with a LoRA adapter."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field, NonNegativeInt, PositiveFloat
from torch import Tensor, nn

from teleport_bench.core.errors import UserError, first_few, first_line
from teleport_bench.core.hub_models import (
    ModelSource,
    load_pretrained,
    padding_of,
    quietly,
    require,
)
from teleport_bench.core.registry import MODELS
from teleport_bench.core.strict_model import StrictModel
from teleport_bench.models.seeding import seeded

LEAK = 1e-4
"""If other later tokens change earlier scores by this fraction of the change in their own scores,
the model reads ahead. Less is rounding, as when a mixture of experts groups tokens differently.
"""

_reads_ahead_by_config: dict[str, bool] = {}
"""The results of `_reads_ahead` in this process."""


class Lora(StrictModel):
    """A low-rank adapter (Hu et al. 2022): a frozen matrix W acts as W + (alpha / rank) B A."""

    rank: Annotated[int, Field(gt=0, le=4096)] = 8
    """The inner dimension of the product B A."""
    alpha: PositiveFloat = 8.0
    """Scales the adapter's output by `alpha / rank`."""
    dropout: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """The dropout probability on the inputs of A."""
    targets: list[str] = []
    """The names of the modules to adapt, such as "q_proj"; by default peft's choice for the
    architecture."""
    layers: list[NonNegativeInt] = []
    """The indices of the transformer blocks to adapt, counted from 0; by default all."""


class Pretrained(nn.Module):
    """A model of transformers or peft that returns only its logits.

    Args:
        model: A causal language model, or a classifier of sequences.
    """

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, input_ids: Tensor, attention_mask: Tensor | None = None) -> Tensor:
        logits: Tensor = self.model(input_ids=input_ids, attention_mask=attention_mask).logits
        return logits

    def save(self, state: Mapping[str, Tensor], folder: Path) -> None:
        """Write trained values for `from_pretrained`: only the adapter, if the model has one.

        Args:
            state: A state dict of this module.
            folder: The folder for the files.
        """
        of_model = {name.removeprefix("model."): tensor for name, tensor in state.items()}
        # peft would ask the hub whether the embeddings were resized
        options = {"save_embedding_layers": False} if hasattr(self.model, "peft_config") else {}
        with quietly():
            self.model.save_pretrained(str(folder), state_dict=of_model, **options)


@MODELS.register("pretrained")
def pretrained(
    input_shape: Any,
    n_classes: int,
    *,
    source: ModelSource,
    revision: str | None = None,
    lora: Lora | None = None,
) -> nn.Module:
    """A language model of the Hugging Face hub or of a folder, for next tokens or for classes.

    The data sets `text` and `kjv` use the model's tokenizer. For texts with a `label`, the model
    gets a head with a score for each class. Needs the extra `pretrained`.

    Args:
        input_shape: The shape of a sequence of tokens; for classification, a dict of shapes with
            the key "input_ids".
        n_classes: The number of classes, or of different tokens in the data.
        source: The model's id, as in "distilbert/distilgpt2", or a folder that `save_pretrained`
            has written.
        revision: A commit, tag or branch on the hub.
        lora: An adapter, as in `{ rank = 4 }`, with the keys rank, alpha, dropout, targets and
            layers. Without it, all parameters are trained.

    Returns:
        The module with its pretrained weights.

    Raises:
        UserError: If the model cannot be loaded, or does not fit the data.
    """
    classifies = isinstance(input_shape, dict) and "input_ids" in input_shape
    shape = input_shape["input_ids"] if classifies else input_shape
    if not isinstance(shape, tuple) or len(shape) != 1:
        raise UserError(
            f"pretrained needs sequences of tokens, got inputs of shape {input_shape}: use the "
            "data set text or kjv"
        )
    if classifies:
        model, new_layers = _classifier(source, revision, n_classes)
    else:
        model = _language_model(source, revision, n_classes)
        new_layers = []
    length = shape[0] if classifies else shape[0] - 1  # the last token is only a target
    positions = getattr(model.config, "max_position_embeddings", None)
    if positions and 0 < positions < length:
        raise UserError(
            f"'{source}' reads at most {positions} tokens, got sequences of {length}: set a "
            "smaller 'length' in the data"
        )
    model.config.use_cache = False
    if hasattr(model.config, "rescale_every"):  # RWKV would divide its weights in each evaluation
        model.config.rescale_every = 0
    if lora is not None:
        task = "SEQ_CLS" if classifies else "CAUSAL_LM"
        model = _with_adapter(model, Lora.model_validate(lora), task, new_layers, revision)
    return Pretrained(model).train()


def _language_model(source: str, revision: str | None, n_tokens: int) -> Any:
    """Load a model that predicts each token from the ones before it."""

    def load() -> Any:
        return load_pretrained(
            "AutoModelForCausalLM", source, revision, dtype=torch.float32, output_loading_info=True
        )

    # transformers also builds this class for encoders, and no flag of a config tells them apart.
    # The test gets a model of its own, since a call may change one, as in BigBird and RWKV.
    config = load_pretrained("AutoConfig", source, revision).to_json_string()
    if config not in _reads_ahead_by_config:
        _reads_ahead_by_config[config] = seeded(lambda: _reads_ahead(load()[0], source), 0)
    if _reads_ahead_by_config[config]:
        raise UserError(
            f"'{source}' is an encoder or another model that reads ahead, so it sees the tokens "
            'that it should predict: use a causal language model such as "distilbert/distilgpt2", '
            "or texts with a label"
        )
    model, report = load()
    _refuse_missing(source, sorted(report["missing_keys"]))
    n_embeddings = model.get_input_embeddings().num_embeddings
    if n_tokens > n_embeddings:
        raise UserError(
            f"'{source}' has {n_embeddings} tokens, but the data have {n_tokens}: use the model's "
            "own tokenizer"
        )
    return model


def _reads_ahead(model: Any, source: str) -> bool:
    """Test whether a language model's scores at some position depend on later tokens."""
    positions = getattr(model.config, "max_position_embeddings", None) or 0
    length = min(8, positions) if positions > 1 else 8
    n_tokens = model.get_input_embeddings().num_embeddings
    # not the token for padding, which XLM counts to find the length of a sequence
    padding = getattr(model.config, "pad_token_id", None)
    words = torch.tensor([token for token in range(n_tokens) if token != padding])
    drawn = torch.randint(len(words), (length - 1, length))
    tokens = words[drawn]
    is_later = torch.ones_like(tokens, dtype=torch.bool).triu(1)  # in row i, after position i
    changed = torch.where(is_later, words.roll(1)[drawn], tokens)
    model.config.use_cache = False
    module = Pretrained(model).eval()
    try:
        with torch.no_grad():
            changes = (module(tokens) - module(changed)).abs().amax(-1)
    except MemoryError, torch.OutOfMemoryError:
        raise
    except Exception as error:  # each architecture has its own errors
        raise UserError(
            f"'{source}' fails on a sequence of tokens ({type(error).__name__}: "
            f"{first_line(error):.300}): build the module yourself, and use tb.from_module"
        ) from error
    return bool(changes[~is_later].max() > LEAK * changes[is_later].max())


def _classifier(source: str, revision: str | None, n_classes: int) -> tuple[Any, list[str]]:
    """Load a model with a new classification head; also return the names of the new layers."""
    model, report = load_pretrained(
        "AutoModelForSequenceClassification",
        source,
        revision,
        dtype=torch.float32,
        num_labels=n_classes,
        ignore_mismatched_sizes=True,
        output_loading_info=True,
    )
    new = sorted({*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])})
    in_base = [name for name in new if name.startswith(f"{model.base_model_prefix}.")]
    _refuse_missing(source, [name for name in in_base if ".pooler." not in name])
    # a decoder finds the last token of a sequence by the padding after it
    if getattr(model.config, "pad_token_id", None) is None:
        tokenizer = load_pretrained("AutoTokenizer", source, revision)
        model.config.pad_token_id = padding_of(tokenizer)
    return model, sorted({name.rpartition(".")[0] for name in new})


def _refuse_missing(source: str, names: list[str]) -> None:
    """Refuse a source without weights for some parameters, which would start at random."""
    if names:
        raise UserError(
            f"'{source}' has no weights that fit {first_few(names)}: use a complete model, whose "
            "config.json belongs to its weights"
        )


def _with_adapter(
    model: Any, lora: Lora, task: str, new_layers: list[str], revision: str | None
) -> Any:
    """Freeze a model, and add an adapter. The new layers of a classifier are trained, too."""
    require("peft")
    import peft

    # peft keeps these heads whole, and cannot load an adapter that also names layers inside of them
    kept_layers = [name for name in new_layers if not name.startswith(("classifier.", "score."))]
    try:
        config = peft.LoraConfig(
            task_type=task,
            r=lora.rank,
            lora_alpha=lora.alpha,
            lora_dropout=lora.dropout,
            target_modules=lora.targets or None,
            layers_to_transform=lora.layers or None,
            modules_to_save=kept_layers or None,
            revision=revision,
        )
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft corrects it for each layer
            return peft.get_peft_model(model, config)
    except (ValueError, TypeError) as error:
        linear = (
            name.rpartition(".")[2]
            for name, layer in model.named_modules()
            if type(layer).__name__ in ("Linear", "Conv1D")
        )
        raise UserError(
            f"lora does not fit the model ({first_line(error):.300}): check layers, or choose "
            f"targets among {', '.join(dict.fromkeys(linear))}"
        ) from error
