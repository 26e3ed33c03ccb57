"""The columns that a reader wants of a table, with the types that the user has declared."""

from __future__ import annotations

import csv
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from aegis_cluster.errors import Misuse
from aegis_cluster.query.scalars import parse_type_override
from aegis_cluster.schemas.declared import DEPTH_MAX, nested_type

if TYPE_CHECKING:
    from aegis_cluster.schemas.declared import DeclaredTypes


class WantedColumns(NamedTuple):
    """The columns that a reader wants.

    names: all that may be columns or their parts, as they are spelled.
    takes_all: also the columns that it does not name.
    may_stop: it has a limit of rows.
    tables: those of a CDC topic that it asks for; none: all.
    event_types: those of an event store that it asks for; none: all.
    ordered: the names whose values it sorts, or compares by size.
    may_skip: its conditions may keep records from being read.
    """

    names: frozenset[str] = frozenset()
    takes_all: bool = False
    types: DeclaredTypes = None
    may_stop: bool = False
    tables: Collection[str] = ()
    ordered: frozenset[str] = frozenset()
    event_types: Collection[str] = ()
    may_skip: bool = False

    def takes(self, event_type: str) -> bool:
        return not self.event_types or event_type in self.event_types


def types_by_topic(types: Mapping[str, str], topics: Collection[str]) -> dict[str, DeclaredTypes]:
    """Parse the declared types.

    types: by paths such as "orders.customer.id". With one topic, its name may be left out.

    Raises `Misuse`.
    """
    found: dict[str, Any] = dict.fromkeys(topics)
    for path, text in types.items():
        named = [topic for topic in topics if path.startswith(f"{topic}.")]
        if not named and len(topics) != 1:
            raise Misuse(
                f"The type of {path!r:.80} needs a topic of the query: write TOPIC.COLUMN."
            )
        topic = max(named or topics, key=len)
        names = _names_in(path.removeprefix(f"{topic}."))
        declared = parse_type_override(text)
        for name in reversed(names):
            declared = {name: declared}
        found[topic] = overridden(found[topic], declared)
    return found


def _names_in(path: str) -> list[str]:
    names = (
        next(csv.reader([path], delimiter=".")) if path.isprintable() and len(path) < 2000 else []
    )
    if not (0 < len(names) <= DEPTH_MAX and all(names)):
        raise Misuse(f"{path!r:.80} is no column; give a name, or a path such as customer.id.")
    return names


def overridden(declared: DeclaredTypes, by: DeclaredTypes) -> DeclaredTypes:
    if type(by) is not dict:
        return by or declared
    if type(declared) is list:
        return [overridden(nested_type(declared), by)]
    fields = declared if type(declared) is dict else {}
    return fields | {name: overridden(fields.get(name), inner) for name, inner in by.items()}
