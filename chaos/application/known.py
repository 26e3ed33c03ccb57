"""The table of known faults of today's program.

The rule it protects: a known fault is described so narrowly that no other one passes for it. The
tests expect each of them strictly, so mending one fails its test until it is taken off the list.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from chaos.application.findings import Finding


class KnownDefect(NamedTuple):
    """after: a pattern for the end of the events so far, with spaces between them. symptom: a
    pattern for the whole symptom."""

    description: str
    features: tuple[str, ...]
    after: str
    symptom: str

    def may_follow(self, events: tuple[str, ...]) -> bool:
        return bool(re.search(rf"\b({self.after})$", " ".join(events)))

    def explains(self, finding: Finding) -> bool:
        return bool(
            finding.feature in self.features
            and self.may_follow(finding.events)
            and re.fullmatch(self.symptom, finding.symptom)
        )


def some_of(*symptoms: str) -> str:
    """Return the pattern for one or more of these symptoms, and no other."""
    return f"(({'|'.join(symptoms)})(, |$))+"


KNOWN: Final[dict[str, KnownDefect]] = {}


def known_as(finding: Finding) -> str | None:
    """Return the known fault that a finding shows; None if it is new."""
    return next((name for name, known in KNOWN.items() if known.explains(finding)), None)
