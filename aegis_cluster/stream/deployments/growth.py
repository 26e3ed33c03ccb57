"""Decides whether the state of an application can follow a source that has got more partitions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.stream.common.advice import RESET_CAVEAT

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from aegis_cluster.wire.growth import Boundary

_UNMOVABLE: Final = ("CapturedTable", "SeenKeys", "AwaitTable")
"""The steps that follow the transactions of a database, which a copy of a feed may feed."""
_IN_ONE_TASK: Final = ("LiveJoin", "GroupBy", "View")
"""The steps that run in a source's task only while it has one partition."""


def first_count(boundaries: Sequence[Boundary], count: int) -> int:
    """Return the number of partitions by which a topic's oldest generation is hashed."""
    return len(boundaries[0]) if boundaries else count


def has_unmovable(shapes: Iterable[str]) -> bool:
    return any(shape.partition(" ")[0] in _UNMOVABLE for shape in shapes)


def needs_repartitions(shapes: Iterable[str]) -> bool:
    """Whether these steps of a source's task are distributed once it has several partitions."""
    return any(shape.partition(" ")[0] in _IN_ONE_TASK for shape in shapes)


def keys_have_moved(application_id: str, topic: str, kept: int, count: int) -> ConfigError:
    """Return the error for a topic with state that had `kept` partitions, and now has `count`
    without a boundary."""
    return ConfigError(
        f"Topic {topic} had {kept} partitions when the state of {application_id} began, and has"
        f" {count} now. It was created again, or grew before release 0.7, so the cluster does not"
        " know where keys have moved, and their state cannot follow. To start without state, run"
        f" `aegis stream reset {application_id}` as a user who may delete its topics, or give it"
        " another application_id. Add a key_by() before its stateful steps, too. A key's records"
        " from before and after the growth are then read in any order, so an older value may"
        f" replace a newer one: publish the current values again. {RESET_CAVEAT}",
        key="application_id",
    )


def cannot_move(application_id: str, topic: str) -> ConfigError:
    return ConfigError(
        f"{application_id} reads the tables of a database from {topic}, which has gained"
        " partitions. Its transactions are then spread over them in a new way, which that state"
        " cannot follow. Copy the feed to a new topic with all its partitions, and read that.",
        key="application_id",
    )
