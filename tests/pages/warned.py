"""Finds the warnings that the programs and commands of a page have printed."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Final

NOTES: Final = ".warnings.jsonl"
LABELLED: Final = re.compile(r"(?:^|: )\w*Warning: ")
"""A warning of Python's `warnings` module, or one that a command prints without logging it."""
AS_ROOT: Final = "SecurityWarning: You're running the worker with superuser privileges"
"""Celery's warning about the user who runs the tests."""
LOGGERS: Final = ("aegis_cluster", "asyncio", "py.warnings")
"""Ours and Python's. Other libraries also log routine retries as warnings."""
BY_TIMING: Final = {
    "a node or worker starts slowly, or the page has killed a node": (
        "The engine retries for",
        "Waiting for the cluster.",
        "No worker runs the tasks of",
        "The import waits and continues automatically.",
        "cannot start the task of",
    ),
    "a disk or a process is slow": (
        "has not finished a sync for",
        "The disk answers again.",
        "gateway has been silent for",
        "Calls and readers get no answer.",
        "has made no progress for",
        "waits for the end of",
        "holds results back until it has read",
        "waits for a snapshot of",
        "has grown, and its newer messages wait",
    ),
    "a session or lock expires, or its node stops first": (
        "Handled messages are delivered again",
        "its last commit: ",
        "was done, but may run again.",
        "closes, and its coordinator has not",
    ),
}
"""Words of the warnings that a correct example may print on a busy machine, by their cause. If
the cause lasts, the example fails or prints other results."""


def recording(directory: Path) -> dict[str, str]:
    """Return the environment variables with which processes note what they log."""
    path = [str(Path(__file__).with_name("recording")), os.environ.get("PYTHONPATH", "")]
    (directory / NOTES).write_text("")
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, path)),
        "PAGE_WARNINGS": str(directory / NOTES),
    }


def warnings_in(printed: str, directory: Path) -> list[str]:
    """Return the lines with a warning that does not depend on timing."""
    notes = map(json.loads, (directory / NOTES).read_text("utf-8").splitlines())
    logged = {
        text.strip().partition("\n")[0]
        for logger, text in notes
        if text.strip() and logger.startswith(LOGGERS) and not _depends_on_timing(text)
    }
    return [
        line
        for line in printed.splitlines()
        if (LABELLED.search(line) and AS_ROOT not in line) or any(text in line for text in logged)
    ]


def _depends_on_timing(text: str) -> bool:
    return any(words in text for group in BY_TIMING.values() for words in group)
