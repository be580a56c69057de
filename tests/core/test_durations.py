"""Durations are shown as people read them."""

import pytest

from teleport_bench.core.durations import format_duration


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (200, "03:20"),
        (86_399, "23:59:59"),
        (129_600, "1.5 days"),
        (23_861 * 3600 + 56 * 60 + 31, "994 days"),
    ],
)
def test_long_times_are_shown_in_days(seconds, text):
    assert format_duration(seconds) == text
