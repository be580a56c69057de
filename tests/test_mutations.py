"""The tests find every planted bug."""

from __future__ import annotations

import mutations
import pytest
from emulated_cuda import process


def test_every_bug_can_be_planted() -> None:
    for bug in mutations.MUTATIONS:
        assert mutations.source(bug).read_text().count(bug.right) == 1, bug


@pytest.mark.slow
@pytest.mark.parametrize("test", sorted({bug.test for bug in mutations.MUTATIONS}))
def test_a_test_passes_without_a_bug_and_fails_with_each_of_its_bugs(test: str) -> None:
    if test.startswith(mutations.EMULATED) and (reason := process.missing_requirement()):
        pytest.skip(reason)
    assert not mutations.is_found(None, test)
    bugs = [bug for bug in mutations.MUTATIONS if bug.test == test]
    assert [bug.name for bug in bugs if not mutations.is_found(bug, test)] == []
