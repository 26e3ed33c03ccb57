"""Tests that the data of every release opens, and that the last one's interfaces still work.

The fingerprints of 0.5 to 0.7 hold only for the Python that has stored them. Archives whose tests
expect state to be kept must be recorded again when the project moves to another Python.
"""

from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[1] / "data" / "released"
RELEASES = sorted(FOLDER.glob("*/"))
"""A folder for each."""
LAST = RELEASES[-1]


def every(*names: str, older=()):
    """Give a test the argument `file`: each of these files, of every release that has it.

    older: marks for all releases but the last.
    """
    files = [
        pytest.param(
            release / name,
            id=f"{release.name}/{name}",
            marks=() if release == LAST else older,
        )
        for release in RELEASES
        for name in names
        if (release / name).exists()
    ]
    return pytest.mark.parametrize("file", files)
