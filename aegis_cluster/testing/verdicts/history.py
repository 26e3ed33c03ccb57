"""The history of what clients of a simulated cluster did and saw, which is all that the checks of
clients use.

The idea, from Jepsen: an operation starts, and ends as `ok`, `refused` (certainly not done) or
`unknown`. One that never ended is unknown, too. Times are microseconds of virtual time.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum


class Outcome(Enum):
    OPEN = "open"
    OK = "ok"
    REFUSED = "refused"
    UNKNOWN = "unknown"


@dataclass(slots=True, eq=False)
class Write:
    """One batch, with its values in the order in which they were sent."""

    producer: int
    partition: int
    values: tuple[bytes, ...]
    invoked_us: int
    outcome: Outcome = Outcome.OPEN
    base_offset: int = -1
    """-1: not known, even if the write was acknowledged."""
    ended_us: int = -1
    reason: str = ""


@dataclass(slots=True, frozen=True)
class Read:
    """One record, as a reader received it."""

    reader: int
    partition: int
    offset: int
    value: bytes
    at_us: int


@dataclass(slots=True, frozen=True)
class Watermark:
    """A high watermark.

    linearizable: it was requested, and did not just come with a fetch.
    """

    reader: int
    partition: int
    offset: int
    invoked_us: int
    at_us: int
    linearizable: bool
    start: int = 0
    """The log start in the same answer."""


@dataclass(slots=True, frozen=True)
class Gone:
    """A reader learned that its offset is before the log start."""

    reader: int
    partition: int
    offset: int
    start: int


@dataclass(slots=True)
class History:
    """Everything that clients did and saw, in order."""

    writes: list[Write] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    watermarks: list[Watermark] = field(default_factory=list)
    tokens: dict[int, int] = field(default_factory=dict)
    """Producer -> the token of the lease under which it writes, if any."""
    denied: list[str] = field(default_factory=list)
    """Reads of an existing offset that were refused as out of range."""
    expires: bool = False
    """Whether the topic deletes old records, by age or by size."""
    gone: list[Gone] = field(default_factory=list)
    starts: dict[int, int] = field(default_factory=dict)
    """Partition -> the newest log start that was reported; earlier records may be gone."""
    final: dict[int, list[tuple[int, bytes]]] = field(default_factory=dict)
    """Partition -> (offset, value) of all records, read after all faults have ended."""
