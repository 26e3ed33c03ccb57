"""The events that an operator lets a projection skip, although it stops at other failures."""

from __future__ import annotations

import json
import shlex
from typing import Final

from aegis_cluster.databases.address import Address
from aegis_cluster.errors import Misuse
from aegis_cluster.event.target import SKIPS_NOTE, BuiltinTarget, note_name

SKIPS_MAX: Final = 1_000
"""Older events are forgotten."""


def event_id(stream: str, version: int) -> str:
    return f"{stream}@{version}"


def stored(target: BuiltinTarget, projection: str) -> list[str]:
    row = target.read_row(note_name(SKIPS_NOTE, projection))
    return [] if row is None else list(json.loads(row[1]))


def add(target: BuiltinTarget, projection: str, event: str) -> None:
    """Store the id of an event in an open target. Raises `Misuse` if it lacks the projection."""
    with target.transaction():
        if target.progress(projection) is None:
            raise Misuse(f"This database has no projection {projection!r}.")
        others = [other for other in stored(target, projection) if other != event]
        text = json.dumps([*others, event][-SKIPS_MAX:])
        target.write_row(note_name(SKIPS_NOTE, projection), 0, text)


def how_to_skip(target: BuiltinTarget, projection: str, event: str) -> str:
    address = Address.of(target)
    assert address is not None
    # The address of a server may have a password.
    where = ["--postgres", "ADDRESS"] if address.is_postgres else ["--file", address.place]
    command = shlex.join(["aegis", "event", "skip", projection, event, *where])
    return (
        f"To continue without it, run `{command}`. To skip all failures, choose on_error='skip' or"
        " 'dead_letter'."
    )
