"""Converts texts to tokens with the tokenizer of a pretrained model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.errors import UserError
from teleport_bench.core.hub_models import load_pretrained, padding_of
from teleport_bench.core.registry import DATA, MODELS, Choice
from teleport_bench.data.dataset import MAX_CLASSES
from teleport_bench.data.watched import watch

TEXT_SETS = ("text", "kjv")
"""The data sets that have the option `tokenizer`."""

AT_ONCE = 1024
"""The number of texts passed to a tokenizer at once. It is limited because tokenizing takes about
100 bytes per token.
"""


class Tokenizer:
    """The tokenizer of a pretrained model.

    Args:
        source: The model's id on the hub, or its folder.
        revision: A commit, tag or branch on the hub.

    Raises:
        UserError: If the source has no tokenizer.
    """

    def __init__(self, source: str, revision: str | None = None) -> None:
        watch(Path(source))  # it may be a folder
        self._tokenizer = load_pretrained("AutoTokenizer", source, revision)
        # for a folder without a vocabulary, transformers makes an empty one
        if len(self._tokenizer) <= len(self._tokenizer.all_special_ids):
            raise UserError(
                f"'{source}' has no tokenizer: save one there with save_pretrained, or set the "
                "option 'tokenizer' of the data"
            )

    @property
    def n_classes(self) -> int | None:
        """The size of the vocabulary; None if it exceeds the limit on a data set's classes."""
        size = len(self._tokenizer)
        return size if size <= MAX_CLASSES else None

    def save(self, folder: Path) -> None:
        """Write the tokenizer's files into a folder, for `AutoTokenizer.from_pretrained`."""
        self._tokenizer.save_pretrained(str(folder))

    def joined(self, texts: Sequence[str | bytes]) -> NDArray[np.int32]:
        """Encode texts as one sequence, with a line break between them and no special tokens.

        Args:
            texts: Strings, or bytes of UTF-8.

        Returns:
            The tokens, (N,).
        """
        parts = []
        for start in range(0, len(texts), AT_ONCE):
            text = "\n".join(map(_string, texts[start : start + AT_ONCE]))
            encoding = self._tokenizer(
                f"\n{text}" if start else text, add_special_tokens=False, verbose=False
            )
            parts.append(np.array(encoding["input_ids"], np.int32))
        return np.concatenate(parts)

    def padded(self, texts: Sequence[str | bytes], length: int) -> dict[str, NDArray[np.int32]]:
        """Encode each text as an input of a classifier, with the model's special tokens.

        Args:
            texts: Strings, or bytes of UTF-8.
            length: The number of tokens to which each is cut, or padded at its end.

        Returns:
            "input_ids" and "attention_mask", (texts, length) each.
        """
        tokens = np.full((len(texts), length), padding_of(self._tokenizer), np.int32)
        mask = np.zeros_like(tokens)
        for start in range(0, len(texts), AT_ONCE):
            strings = [_string(text) for text in texts[start : start + AT_ONCE]]
            rows = self._tokenizer(strings, truncation=True, max_length=length)["input_ids"]
            for i, row in enumerate(rows, start):
                tokens[i, : len(row)] = row[:length]
                mask[i, : max(1, len(row))] = 1  # attention over no token is not defined
        return {"input_ids": tokens, "attention_mask": mask}


def _string(text: str | bytes) -> str:
    """Return a text as valid Unicode, which tokenizers require."""
    encoded = text if isinstance(text, bytes) else text.encode(errors="replace")
    return encoded.decode(errors="replace")


def with_tokenizer_of(model: Mapping[str, Any], data: Choice, loss: str) -> Choice:
    """Let a data set of texts use the tokenizer of a pretrained model, unless it names another.

    Args:
        model: The chosen model.
        data: The chosen data set.
        loss: The name of the problem's loss.

    Returns:
        The data set for this model; unchanged for other models and other data.

    Raises:
        UserError: If the loss is for classification, but the texts have no labels.
    """
    is_pretrained = MODELS.built_in_name(model) == "pretrained"
    if not is_pretrained or DATA.built_in_name(data) not in TEXT_SETS or "source" not in model:
        return data
    if loss == "cross_entropy" and not data.get("label"):
        raise UserError(
            'texts without a label need loss = "next_token" in the problem "supervised": set it, '
            "or name a column of classes in the option 'label' of the data set text"
        )
    if data.get("tokenizer"):
        return data
    return Choice(data | {"tokenizer": model["source"], "tokenizer_revision": model["revision"]})
