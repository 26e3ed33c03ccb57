"""All that a job of either system does: it sets its own byte in a file that all processes map."""

import mmap
import os
from typing import Final

FILE_VARIABLE: Final = "JOB_MARKS"

with open(os.environ[FILE_VARIABLE], "r+b") as _file:
    _MARKS: Final = mmap.mmap(_file.fileno(), 0)


def mark(number: int) -> int:
    """The byte tells the processes apart, and is never 0. The number is the result of a task."""
    _MARKS[number] = os.getpid() % 255 + 1
    return number
