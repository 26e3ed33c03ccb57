from __future__ import annotations

import pytest

from chaos.rolling.programs import PREVIOUS, NotThere, released


@pytest.fixture(scope="module")
def old():
    """The program of the previous release. The test is skipped if the git history lacks it."""
    try:
        return released(PREVIOUS)
    except NotThere as reason:
        pytest.skip(str(reason))
