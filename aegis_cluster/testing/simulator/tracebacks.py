"""Formats the tracebacks that simulated workers send to the cluster.

The size of a traceback affects a run. Python's own text depends on the installation's paths, on the
version of Python, and on the job hooks of the process, to which a mere import of Django adds one.
"""

from __future__ import annotations

import traceback
from pathlib import PurePath
from typing import Final

_PACKAGE: Final = PurePath(__file__).parents[2]


def format_traceback(error: BaseException) -> str:
    """Return a traceback without Aegis's own frames, directories and column markers."""
    summary = traceback.TracebackException.from_exception(error)
    _normalize(summary)
    return "".join(summary.format())


def _normalize(summary: traceback.TracebackException) -> None:
    summary.stack = traceback.StackSummary.from_list(
        (PurePath(frame.filename).name, frame.lineno or 0, frame.name, frame.line)
        for frame in summary.stack
        if not PurePath(frame.filename).is_relative_to(_PACKAGE)
    )
    for related in (summary.__cause__, summary.__context__, *(summary.exceptions or ())):
        if related is not None:
            _normalize(related)
