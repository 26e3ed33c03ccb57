"""Declares how each field of the metadata is saved in snapshots, and restored from backups.

A slice (chunk) of a snapshot is a list: its name, its plain fields, and then some rows of its
dictionary. A slice whose fields all have their defaults is left out, since earlier releases may not
know it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import field, fields
from functools import cache, partial
from typing import Any, NamedTuple

from aegis_cluster.wire.protocol import convert


class Rows(NamedTuple):
    """How a key and value of a dictionary become a row, and back."""

    write: Callable[[Any, Any], Any]
    read: Callable[[Any], tuple[Any, Any]]
    order: Callable[[Any], list[Any]] = sorted
    is_few: bool = False
    """Whether all rows are in one slice."""


class Declaration(NamedTuple):
    default: Any
    slice: str | None
    rows: Rows | None
    is_restored: bool


def pairs(kind: Any) -> Rows:
    """Return rows of a key and a value of this type."""
    return Rows(lambda key, value: (key, value), lambda row: (row[0], convert(kind, row[1])))


def keyed(key: str, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> Rows:
    """Return rows of values that have their key in an attribute."""
    return Rows(lambda _, value: write(value), lambda row: (getattr(item := read(row), key), item))


def stored[T](default: T, slice: str | None, rows: Rows | None = None, *, is_restored: bool) -> T:
    """Declare a field of a dataclass.

    slice: the name of its slice; None if the table computes the field from others.
    is_restored: whether a cluster that is restored from a backup takes the value over.
    """
    metadata = {Declaration: Declaration(default, slice, rows, is_restored)}
    return field(default_factory=partial(copy, default), metadata=metadata)


@cache
def declarations(table: Any) -> dict[str, Declaration]:
    """Return the fields of a class by name. Raises `KeyError` for one without `stored`."""
    return {each.name: each.metadata[Declaration] for each in fields(table)}


@cache
def slice_fields(table: Any) -> dict[str, dict[str, Declaration]]:
    slices: dict[str, dict[str, Declaration]] = {}
    for name, declared in declarations(table).items():
        if declared.slice:
            slices.setdefault(declared.slice, {})[name] = declared
    return slices


def write_slices(table: Any, rows_max: int, **custom: Iterator[list[Any]]) -> Iterator[list[Any]]:
    """Yield the slices in the order of the fields.

    custom: the slices that have another form.
    """
    for kind, members in slice_fields(table.__class__).items():
        if kind in custom:
            yield from custom[kind]
            continue
        if all(getattr(table, name) == declared.default for name, declared in members.items()):
            continue
        head = [kind]
        rows = []
        size = rows_max
        for name, declared in members.items():
            value = getattr(table, name)
            if declared.rows:
                rows = [declared.rows.write(key, value[key]) for key in declared.rows.order(value)]
                size = len(rows) if declared.rows.is_few else size
            else:
                head.append(value)
        for start in range(0, len(rows) or 1, size):
            yield head + rows[start : start + size]


def read_slice(table: Any, kind: str, values: list[Any]) -> None:
    """Add a slice to a table. Raises `PeerViolation`, `TypeError` or `ValueError`."""
    try:
        for place, (name, declared) in enumerate(slice_fields(table.__class__)[kind].items()):
            if declared.rows:
                getattr(table, name).update(map(declared.rows.read, values[place:]))
            else:
                setattr(table, name, values[place])
    except LookupError:
        raise ValueError(f"unknown chunk of a metadata table: {kind!r}") from None
