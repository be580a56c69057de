"""Texts of the Hugging Face hub or of a folder, as numbers."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import PositiveInt

from teleport_bench.core.errors import UserError
from teleport_bench.core.hub_models import ModelSource
from teleport_bench.core.registry import DATA
from teleport_bench.core.strict import ADDED
from teleport_bench.data.dataset import Dataset
from teleport_bench.data.frames import are_few, class_numbers, filled, frames, owners
from teleport_bench.data.hub import Held, Id
from teleport_bench.data.own import dataset_of
from teleport_bench.data.samples import Samples
from teleport_bench.data.source import Source
from teleport_bench.data.tokenizer import Tokenizer

if TYPE_CHECKING:
    import pandas as pd

Alphabet = Literal["bytes", "characters"]

Tokens = NDArray[np.integer[Any]]


@DATA.register("text")
def text(
    *,
    source: Id,
    column: str = "text",
    label: str | None = None,
    client: str | None = None,
    length: PositiveInt = 128,
    tokens: Alphabet = "bytes",
    subset: str | None = None,
    train: str = "train",
    test: str | None = None,
    revision: str | None = None,
    validation: Held = 0.1,
    limit: PositiveInt | None = None,
    tokenizer: Annotated[ModelSource | None, ADDED] = None,
    tokenizer_revision: Annotated[str | None, ADDED] = None,
) -> Dataset[Samples]:
    """Texts of the Hugging Face hub or of a folder (parquet, csv, json, txt), for next tokens.

    source: its id, or the name of a folder in the --data folder. Without `label`, all texts are
    joined by line breaks and cut into sequences of `length` tokens, which are their own targets
    (loss "next_token"). label: a column of classes; each text is then one sample, cut or padded
    with 0 to `length`. client: a column, such as the author, by which samples can be divided among
    nodes (partition "by_column"); sequences are then held out from the end of each client's text.
    tokens: "bytes" of UTF-8, 0..255, or "characters" of the training texts, from 1, with 0 for
    others. test: a split; by default "test" if it exists, otherwise as many samples as for
    validation. Other options: see `hub`.

    tokenizer: the id or folder of a pretrained model, whose tokens replace bytes; the model
    `pretrained` sets it to its own source. tokenizer_revision: its commit, tag or branch.
    """
    if tokenizer and tokens != "bytes":
        raise UserError(f"tokens = '{tokens}' has no effect with a tokenizer: remove it")
    subwords = Tokenizer(tokenizer, tokenizer_revision) if tokenizer else None
    named = {"column": column, "label": label, "client": client}
    splits, origin = frames(
        Source(source, subset, train=train, revision=revision),
        {k: v for k, v in named.items() if v},
        test=test,
        undivided=tokens == "bytes" and not (label or client or tokenizer),
    )
    texts = [_texts(rows, column) for rows in splits]
    alphabet = None if tokens == "bytes" else np.unique(_points("".join(texts[0])))
    authors = [owners(rows[client]) if client else None for rows in splits]
    classes = _classes([filled(rows[label]) for rows in splits], label) if label else []
    del splits
    if label:
        inputs = [
            subwords.padded(part, length) if subwords else _filled(part, length, alphabet)
            for part in texts
        ]
        samples = [Samples.of_own(*pair) for pair in zip(inputs, classes, strict=True)]
    else:
        encode = subwords.joined if subwords else functools.partial(_lines, alphabet=alphabet)
        joined = [_joined(*part, length, encode) for part in zip(texts, authors, strict=True)]
        samples = [Samples.of_own(cut) for cut, _ in joined]
        authors = [author for _, author in joined]
        del joined
    del texts
    n_characters = 256 if alphabet is None else len(alphabet) + 1
    n_tokens = subwords.n_classes if subwords else n_characters
    dataset = dataset_of(
        *samples,
        name=source,
        n_classes=None if label else n_tokens,
        held=validation,
        limit=limit,
        columns={client: authors[0]} if client else None,
    )
    return dataclasses.replace(dataset, origin=origin)


def encoded(text: str | bytes, alphabet: NDArray[Any] | None = None) -> Tokens:
    """Return the bytes of a text, or the place of each character in a sorted alphabet, from 1, in
    the smallest sufficient type."""
    if isinstance(text, bytes) or alphabet is None:
        whole = text if isinstance(text, bytes) else text.encode(errors="replace")
        return np.frombuffer(whole, np.uint8)
    points = _points(text)
    place = np.searchsorted(alphabet, points).clip(max=len(alphabet) - 1)
    return np.where(alphabet[place] == points, place + 1, 0).astype(_smallest(alphabet))


def _smallest(alphabet: NDArray[Any] | None) -> type[np.integer[Any]]:
    """Return the smallest type of torch that can represent all places in the alphabet."""
    size = 0 if alphabet is None else len(alphabet)
    return np.uint8 if size < 2**8 else np.int16 if size < 2**15 else np.int32


def stretches(tokens: Tokens, length: int) -> Tokens:
    """Cut tokens into rows of `length`, (N, length); a shorter rest is dropped."""
    return tokens[: len(tokens) // length * length].reshape(-1, length)


def _points(text: str) -> NDArray[np.uint32]:
    return np.frombuffer(text.encode("utf-32-le", errors="replace"), "<u4")


def _texts(rows: pd.DataFrame, column: str) -> list[Any]:
    texts = rows[column].fillna("").tolist()
    for each in texts:
        if not isinstance(each, str | bytes):
            raise UserError(
                f"the column '{column}' has {each!r:.40}, expected texts: choose another one with "
                "the option 'column'"
            )
    return texts


def _classes(labels: Sequence[pd.Series[Any]], column: str) -> list[NDArray[np.int64]]:
    """Return the class of each text. Raises UserError if the labels are quantities."""
    first = labels[0]
    if first.dtype.kind == "f" and (first % 1).any() and not are_few(first.nunique(), len(first)):
        raise UserError(
            f"the column '{column}' has quantities, such as {first.iloc[0]}, expected classes: "
            "choose another one with the option 'label'"
        )
    return class_numbers(labels, column)


def _filled(texts: list[str], length: int, alphabet: NDArray[Any] | None) -> Tokens:
    """Return a row of `length` tokens for each text, (N, length), cut or padded with 0."""
    rows = np.zeros((len(texts), length), _smallest(alphabet))
    for row, text in zip(rows, texts, strict=True):
        found = encoded(text, alphabet)[:length]
        row[: len(found)] = found
    return rows


def _lines(texts: list[Any], alphabet: NDArray[Any] | None) -> Tokens:
    """Return the bytes or characters of texts, with a line break between them."""
    separator = "\n" if isinstance(texts[0], str) else b"\n"
    return encoded(texts[0] if len(texts) == 1 else separator.join(texts), alphabet)


def _joined(
    texts: list[str],
    owners: NDArray[Any] | None,
    length: int,
    encode: Callable[[list[Any]], Tokens],
) -> tuple[Tokens, NDArray[Any]]:
    """Join the texts of each owner, and cut them into rows, (N, length); return these, and the
    owner of each row."""
    by_owner: dict[str, list[Any]] = {}
    for text, owner in zip(texts, repeat("") if owners is None else owners, strict=False):
        by_owner.setdefault(owner, []).append(text)
    cut = [stretches(encode(own), length) for own in by_owner.values()]
    if not sum(map(len, cut)):
        raise UserError(f"no text has {length} tokens: set a smaller 'length'")
    return cut[0] if len(cut) == 1 else np.concatenate(cut), np.repeat(
        np.array(list(by_owner)), list(map(len, cut))
    )
