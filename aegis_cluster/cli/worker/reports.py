"""What a child tells its parent: lines of a word and a text.

They go through a pipe that the child gets as its standard input, because that is the one descriptor
which every system passes on and a worker does not need.
"""

from __future__ import annotations

import os
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

EVERY_S: Final = 2.0
"""The time between two reports of health."""
_CHARS_MAX: Final = 1_000


class Word(StrEnum):
    READY = "ready"
    """It has opened its queues, so neither the program nor the settings are wrong."""
    HEALTH = "health"
    """The text is what is wrong; empty if nothing is."""
    LEAVING = "leaving"
    """It finishes its jobs and ends, and needs a successor now."""


class Reports:
    """The child's end of the pipe."""

    def __init__(self) -> None:
        self._pipe = os.dup(0)
        nothing = os.open(os.devnull, os.O_RDONLY)
        os.dup2(nothing, 0)
        os.close(nothing)

    def send(self, word: Word, text: str = "") -> None:
        line = " ".join([word, *text[:_CHARS_MAX].split()]) + "\n"
        with suppress(OSError):  # the parent has ended, and so does this process
            os.write(self._pipe, line.encode(errors="backslashreplace"))


def received(pipe: int) -> Iterator[tuple[str, str]]:
    """The reports of a child, until it ends."""
    with open(pipe, encoding="utf-8", errors="replace") as lines:
        for line in lines:
            word, _, text = line.strip().partition(" ")
            yield word, text
