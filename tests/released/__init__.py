"""Tests that the data of every release opens, and that the last one's interfaces still work."""

from pathlib import Path

FOLDER = Path(__file__).parents[1] / "data" / "released"
RELEASES = sorted(FOLDER.glob("*/"))
"""A folder for each."""
LAST = RELEASES[-1]


def every(*names: str, older=()):
    """Give a test the argument `file`: each of these files, of every release that has it.

    older: marks for all releases but the last.
    """
    import pytest  # the environment of `tasks` has none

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
