"""Aggregates the rows of a table by group, and follows their updates and deletes."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from aegis_cluster.stream.aggregates import Together
from aegis_cluster.stream.common.key_types import has_fractions, in_other_type
from aegis_cluster.stream.operators.guarded_aggregates import with_copied_values
from aegis_cluster.stream.stores.state import entries, key_bytes, split_key
from aegis_cluster.stream.tables.accumulators import accumulator_for
from aegis_cluster.stream.tables.base import QueriedStep
from aegis_cluster.wire.values import pack, pack_record, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.topology import Node


@dataclass(slots=True)
class _GroupState:
    """The state of a group.

    custom: that of the application's own aggregators; None if it has to be computed again from the
        group's rows.
    """

    size: int
    states: list[list[Any]]
    custom: list[Any] | None


class GroupStep(QueriedStep):
    """Stores each row's group and terms. Whole rows are stored only for custom aggregators."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        aggregate = node.spec.aggregate
        parts = aggregate.parts if isinstance(aggregate, Together) else {None: aggregate}
        results = {
            name: accumulator_for(part, self._state, self._prefix(b"i") + number.to_bytes(2))
            for number, (name, part) in enumerate(parts.items())
        }
        self._names = [*parts]
        self._built_in = {name: each for name, each in results.items() if each is not None}
        self._custom = {
            name: with_copied_values(part) for name, part in parts.items() if results[name] is None
        }
        self._terms = self._prefix(b"r")
        self._members = self._prefix(b"m")
        self._open: dict[bytes, _GroupState] = {}
        """The groups whose results have yet to be sent, which `_changed` lists."""

    def _group(self, name: bytes) -> _GroupState:
        if name not in self._open:
            stored = self._load(self._rows + name)
            initial = (each.initial() for each in self._built_in.values())
            self._open[name] = _GroupState(*stored) if stored else _GroupState(0, [*initial], None)
        return self._open[name]

    def _name_of(self, route: Any) -> bytes:
        """Return the name of a group. A float joins the group of an equal Decimal, and the
        reverse."""
        name = key_bytes(route)
        if type(route) in (int, str) or not has_fractions([route]):
            return name
        other = key_bytes(in_other_type(route))
        there = (n for n in (name, other) if n in self._open or self._state.get(self._rows + n))
        return next(there, name)

    def _store(self, side: int, key: Any, route: Any, row: Any) -> None:
        name = key_bytes(key)
        entry = None
        if row is not None:
            entry = [self._name_of(route), *(each.term(row) for each in self._built_in.values())]
        whole = pack_record(row) if self._custom and entry else None
        data = None if entry is None else pack_record(entry)
        if (old := self._state.get(self._terms + name)) == data and not self._custom:
            return
        if old is not None:
            self._state.delete(self._terms + name)
            self._change(name, unpack(old), -1, None)
        if entry is not None and data is not None:
            self._state.put(self._terms + name, data)
            self._change(name, entry, 1, whole)

    def _change(self, row: bytes, entry: list[Any], weight: int, whole: bytes | None) -> None:
        name, *terms = entry
        if name not in self._changed:
            self._changed[name] = split_key(name)[0]
        group = self._group(name)
        group.size += weight
        for each, state, term in zip(self._built_in.values(), group.states, terms, strict=True):
            if term is not None:
                each.change(state, term, weight, name, row)
        if self._custom:
            self._change_custom(
                group, self._state.replace(self._members + name + row, whole), whole
            )

    def _change_custom(self, group: _GroupState, old: bytes | None, new: bytes | None) -> None:
        states, group.custom = group.custom, None  # an aggregator that fails may corrupt it
        if new is not None:  # also without a state, so that a bad row fails alone
            added = self._added(states, new)
            group.custom = added if states is not None or group.size == 1 else None
        elif old is not None and states is not None and group.size:
            with suppress(Exception):  # without a `remove` that works, it is computed again
                pairs = zip(self._custom.values(), states, strict=True)
                group.custom = [part.remove(state, unpack(old)) for part, state in pairs]

    def _added(self, states: list[Any] | None, row: bytes) -> list[Any]:
        parts = self._custom.values()
        pairs = zip(parts, states or [part.initial() for part in parts], strict=True)
        return [part.add(state, unpack(row)) for part, state in pairs]

    async def _result(self, name: bytes) -> Any:
        group = self._group(name)
        del self._open[name]
        if not group.size:
            self._state.delete(self._rows + name)
            return None
        for each, state in zip(self._built_in.values(), group.states, strict=True):
            each.complete(state, name)
        stored: list[Any] = [group.size, group.states, None]
        self._state.put(self._rows + name, pack(stored))
        if self._custom:
            if group.custom is None:
                for _, row in entries(self._state, self._members + name):
                    group.custom = self._added(group.custom, row)
            stored[2] = group.custom
            self._state.put(self._rows + name, pack(stored))
        return self._shown(stored)

    @property
    def has_old_result(self) -> bool:
        """An aggregator of the application may not understand the state of its last version."""
        is_kept = self.node.name in self.context.rebuild.progress.former and not self._custom
        return is_kept or super().has_old_result

    def _shown(self, stored: Any) -> Any:
        _, states, custom = stored
        if self._custom and custom is None:
            return None
        parts: dict[Any, Any] = {**self._built_in, **self._custom}
        by_name = dict(zip(parts, [*states, *(custom or ())], strict=True))
        results = {name: parts[name].result(by_name[name]) for name in self._names}
        if None in results:  # a single aggregator has no name
            return results[None]
        return results
