"""The parts of a diagnosis by `aegis explain`, and functions that put them into words."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Finding:
    """One reason, or one observation worth knowing.

    code: for scripts.
    do: what a person can do about it; may be empty.
    blocks: it stops at least a part of the progress.
    who: names of the nodes or members concerned.
    """

    code: str
    what: str
    do: str = ""
    blocks: bool = False
    who: tuple[str, ...] = ()


def blocking_finding(code: str, what: str, do: str = "", who: tuple[str, ...] = ()) -> Finding:
    """A finding that stops at least a part of the progress."""
    return Finding(code, what, do, blocks=True, who=who)


@dataclass(frozen=True, slots=True)
class Explanation:
    """An explanation.

    kind, name: what is explained.
    findings: those that block come first.
    """

    kind: str
    name: str
    findings: tuple[Finding, ...]

    def as_json(self) -> dict[str, Any]:
        return {
            "kind": self.kind,
            "name": self.name,
            "blocked": any(finding.blocks for finding in self.findings),
            "summary": self.findings[0].what if self.findings else "",
            "findings": [asdict(finding) for finding in self.findings],
        }


def explanation(kind: str, name: str, findings: Iterable[Finding]) -> Explanation:
    """Put the findings that block first."""
    return Explanation(kind, name, tuple(sorted(findings, key=lambda finding: not finding.blocks)))


def join_names(names: Iterable[str], at_most: int = 5) -> str:
    """Join names as "a", "a and b", "a, b and c", or "a, b and 7 more"."""
    shown = list(names)
    if len(shown) > at_most:
        shown = [*shown[: at_most - 1], f"{len(shown) - at_most + 1} more"]
    if len(shown) < 2:
        return "".join(shown)
    return f"{', '.join(shown[:-1])} and {shown[-1]}"


def pluralize(count: int, what: str, verb: str = "") -> str:
    """Write a count as in "1 message waits" and "2 messages wait"."""
    if count == 1:
        return f"1 {what} {verb}s" if verb else f"1 {what}"
    return f"{count:,} {what}s {verb}" if verb else f"{count:,} {what}s"


def is_or_are(count: int) -> str:
    """The verb for a count."""
    return "is" if count == 1 else "are"
