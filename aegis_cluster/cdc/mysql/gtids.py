"""Represents sets of transactions by their GTIDs, which a server and its replicas share.

MariaDB's `0-1-77` is domain, server and a number that rises in its domain, so the last one of each
domain describes the set. MySQL's `<uuid>:77` and `<uuid>:<tag>:77` may arrive in any order, so a
set needs ranges.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final
from uuid import UUID

UNKNOWN_GTID_SET: Final = "?"
"""Replaces a set whose text is too long for the connector's stored resume state."""


class MariaDBGtidSet:
    """A set of MariaDB's transactions. Its text is the server's own, which the constructor
    parses."""

    def __init__(self, text: str = "") -> None:
        self._last = {gtid.partition("-")[0]: gtid for gtid in text.split(",") if gtid}

    def add(self, gtid: str) -> None:
        """Add a transaction."""
        self._last[gtid.partition("-")[0]] = gtid

    def __contains__(self, _: str) -> bool:
        """Always False: replicas keep the order of their primary, so each transaction that is sent
        is new."""
        return False

    def __bool__(self) -> bool:
        return bool(self._last)

    def __str__(self) -> str:
        return ",".join(self._last.values())

    def is_within(self, state: str) -> bool:
        """Whether a server has this set.

        state: its last transactions of each domain and server.
        """
        last = [gtid.rpartition("-") for gtid in state.split(",") if gtid]
        return all(
            any(gtid.startswith(f"{origin}-") and _number(gtid) <= int(n) for origin, _, n in last)
            for gtid in self._last.values()
        )

    def after(self, start: MariaDBGtidSet) -> MariaDBGtidSet:
        """Return the part of this set that follows another."""
        begun = {domain: _number(gtid) for domain, gtid in start._last.items()}
        later = (
            gtid for domain, gtid in self._last.items() if _number(gtid) > begun.get(domain, 0)
        )
        return MariaDBGtidSet(",".join(later))

    def awaits(self, gtid: str) -> bool:
        """Whether the next transaction of a log belongs to the set, from which `passed` has removed
        the earlier ones."""
        return gtid.partition("-")[0] in self._last

    def passed(self, gtid: str) -> None:
        """Remove the next transaction of a log."""
        self._last = {domain: last for domain, last in self._last.items() if last != gtid}


class MySQLGtidSet:
    """A set of MySQL's transactions."""

    def __init__(self, text: str = "") -> None:
        self._is_known = text != UNKNOWN_GTID_SET
        self._ranges: dict[tuple[str, str], list[tuple[int, int]]] = {}
        """Sorted ranges of first and last numbers, by server and tag. The tag is usually empty."""
        for part in "".join(text.split()).split(","):
            server, *others = part.split(":")
            tag = ""
            for other in others:
                if not other[:1].isdigit():
                    tag = other
                    continue
                first, _, last = other.partition("-")
                self._ranges.setdefault((server, tag), []).append((int(first), int(last or first)))

    def add(self, gtid: str) -> None:
        """Add a transaction."""
        source, number = _parts(gtid)
        before = self._ranges.setdefault(source, [])
        if before and before[-1][1] == number - 1:  # nearly always
            before[-1] = (before[-1][0], number)
            return
        merged: list[tuple[int, int]] = []
        for first, last in sorted([*before, (number, number)]):
            if merged and first <= merged[-1][1] + 1:
                merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
            else:
                merged.append((first, last))
        self._ranges[source] = merged

    def __contains__(self, gtid: str) -> bool:
        """Whether the set contains a transaction."""
        source, number = _parts(gtid)
        return any(first <= number <= last for first, last in self._ranges.get(source, ()))

    def __bool__(self) -> bool:
        return any(self._ranges.values())

    def after(self, start: MySQLGtidSet) -> MySQLGtidSet:
        """See `MariaDBGtidSet.after`."""
        later = MySQLGtidSet(str(self))
        for source, ranges in start._ranges.items():
            for first, last in ranges:
                later._remove(source, first, last)
        return later

    def awaits(self, gtid: str) -> bool:
        """See `MariaDBGtidSet.awaits`."""
        return gtid in self

    def passed(self, gtid: str) -> None:
        """See `MariaDBGtidSet.passed`."""
        source, number = _parts(gtid)
        self._remove(source, number, number)

    def _remove(self, source: tuple[str, str], first: int, last: int) -> None:
        self._ranges[source] = [
            (low, high)
            for start, end in self._ranges.get(source, ())
            for low, high in ((start, min(end, first - 1)), (max(start, last + 1), end))
            if low <= high
        ]

    def __str__(self) -> str:
        return ",".join(self._texts()) if self._is_known else UNKNOWN_GTID_SET

    def _texts(self) -> Iterator[str]:
        for (server, tag), ranges in self._ranges.items():
            numbers = (f"{a}-{b}" if a < b else str(a) for a, b in ranges)
            yield ":".join([server, *([tag] if tag else []), *numbers])

    def encoded(self) -> bytes:
        """Return the set in the binary format of the replication protocol."""
        has_tags = any(tag for _, tag in self._ranges)
        count = len(self._ranges)
        data = struct.pack("<Q", count << 8 | 1 | 1 << 56 if has_tags else count)
        for (server, tag), ranges in self._ranges.items():
            data += UUID(server).bytes
            if has_tags:
                data += bytes([2 * len(tag)]) + tag.encode()
            data += struct.pack("<Q", len(ranges))
            for first, last in ranges:
                data += struct.pack("<QQ", first, last + 1)
        return data


Gtids = MariaDBGtidSet | MySQLGtidSet


def _number(gtid: str) -> int:
    return int(gtid.rpartition("-")[2])


def _parts(gtid: str) -> tuple[tuple[str, str], int]:
    """Return the server with its tag, and the transaction's number."""
    server, *tags, number = gtid.split(":")
    return (server, "".join(tags)), int(number)
