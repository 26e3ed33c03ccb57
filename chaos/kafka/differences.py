"""The differences from Apache Kafka that we mean to have. docs/kafka.md is made from this table."""

from __future__ import annotations

import re
from typing import Final, NamedTuple


class Difference(NamedTuple):
    """One row.

    seen_as: a pattern for the lines in which sessions report it, as narrow as possible; "": no
    session gets there. parts: the brokers have different states afterwards, so the session ends.
    """

    about: str
    here: str
    kafka: str
    seen_as: str = ""
    parts: bool = False


DIFFERENCES: Final[dict[str, tuple[Difference, ...]]] = {}


def meant(line: str) -> Difference | None:
    """The row that a session's line about unequal answers belongs to."""
    rows = (row for section in DIFFERENCES.values() for row in section)
    return next((row for row in rows if row.seen_as and re.fullmatch(row.seen_as, line)), None)
