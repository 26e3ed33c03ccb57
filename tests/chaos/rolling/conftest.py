"""A fixture for tests that run two releases."""

from __future__ import annotations

import pytest

from chaos.rolling.programs import PREVIOUS, NotThere, Program, released


@pytest.fixture(scope="session")
def old() -> Program:
    """The release before this one. The test is skipped if the git history lacks that release."""
    try:
        return released(PREVIOUS)
    except NotThere as reason:
        pytest.skip(str(reason))
