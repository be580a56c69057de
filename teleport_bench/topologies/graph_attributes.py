"""Finds the labels of nodes, and the times on links, among the attributes of a user's graph."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any
from xml.etree import ElementTree as ET

Attributes = Mapping[str, Any]
"""What a file says about one node or link, by the names of its attributes."""

LABELS = ("label", "name")
"""The attributes that name a node, besides its id. igraph writes the second."""

WEIGHT = "weight"
"""The attribute that stands for a number on a link, if the file does not name it."""

_TIME = re.compile(r"(?i)latenc|delay|(?<![a-z])(rtt|ping|lat|time|ms|seconds)(?![a-z])")
_WEIGHT = re.compile(r"(?i)weights?|value|cost")
_NUMBER = re.compile(r"\d*\.?\d+")


def label_columns(ids: Sequence[str], nodes: Sequence[Attributes]) -> list[list[str]]:
    """Return a name for each node by each kind of label that occurs. Its id fills a gap."""
    columns = []
    for key in LABELS:
        labels = [_printable(str(node.get(key) or "")) for node in nodes]
        if any(labels):
            columns.append([label or name for label, name in zip(labels, ids, strict=True)])
    return columns


def is_time(attribute: str) -> bool:
    """Tell whether the name of a link's attribute says that it is a time."""
    return bool(_TIME.search(attribute))


def find_times(links: Iterable[Attributes]) -> str | None:
    """Name the attribute of links that is a time, or else a weight that is not always 1."""
    weight = None
    for attributes in links:
        for key, value in attributes.items():
            if is_time(str(key)) and _NUMBER.search(str(value)):
                return _printable(str(key))
            number = _WEIGHT.fullmatch(str(key)) and _NUMBER.match(str(value))
            if number and float(number[0]) != 1:
                weight = str(key)
    return weight


def xml_attributes(element: ET.Element, titles: Mapping[str | None, str]) -> Attributes:
    """Return the attributes of a node or edge of GraphML or GEXF, given their titles by id."""
    attributes: dict[str, Any] = dict(element.attrib)
    for part in element.iter():
        tag = part.tag.rpartition("}")[2]
        if tag == "NodeLabel":  # as yEd writes it
            attributes.setdefault("label", part.text)
        elif tag in ("data", "attvalue"):
            key = part.get("key") or part.get("for") or ""
            attributes.setdefault(titles.get(key, key).lower(), part.get("value", part.text))
    return attributes


def _printable(text: str) -> str:
    """Replace line breaks and other control characters, which a suite cannot store."""
    return "".join(c if c.isprintable() else " " for c in text).strip()
