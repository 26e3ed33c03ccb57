"""What a run of old age has found, and which of that are known faults of today's program.

The rule it protects: a known fault is described so narrowly that no other one passes for it. The
tests expect each of them strictly, so mending one fails its test until it is taken off the list.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from aegis_cluster.testing.report import Verdict

CHECKERS: Final = {
    "alive": Verdict.LIVENESS,
    "vanished": Verdict.SAFETY,
    "disk": Verdict.RUNAWAY,
    "files": Verdict.RUNAWAY,
    "descriptors": Verdict.RUNAWAY,
    "memory": Verdict.RUNAWAY,
    "tasks": Verdict.RUNAWAY,
}
"""The checkers, each with the verdict of a run in which it finds something."""


class Finding(NamedTuple):
    """A sentence of one checker."""

    checker: str
    text: str

    def __str__(self) -> str:
        return f"{self.checker}: {self.text}"

    @property
    def known_as(self) -> str | None:
        """The known fault that this shows; None if it is new."""
        return next((fault for fault, says in KNOWN.items() if re.match(says, str(self))), None)


KNOWN: Final[dict[str, str]] = {}
"""Each known fault, with a pattern for the findings that show it."""
