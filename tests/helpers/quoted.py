"""Checks that a page has measured numbers, however its sentences are worded."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def assert_quoted(page, *numbers):
    """Assert that one paragraph of a page has all of some numbers, each perhaps with its unit.

    Tables are left out, since their many numbers could match by chance.
    """
    prose = re.sub(r"(?m)^\|.*|\*\*", "", (ROOT / page).read_text("utf-8"))
    paragraphs = (" ".join(text.split()) for text in re.split(r"\n\n|\n(?=- )", prose))
    patterns = [rf"(?<![\d.]){re.escape(str(number))}(?!\.?\d)" for number in numbers]
    assert any(all(re.search(pattern, text) for pattern in patterns) for text in paragraphs), (
        f"no paragraph of {page} has {numbers}"
    )
