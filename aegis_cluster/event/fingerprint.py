"""Decides whether a snapshot was made from the aggregate's present attributes and upcasters.

A *fingerprint* is a hash of that code; `FingerprintScope` says how far it follows dependencies. A
snapshot of a release up to 0.5 has only a legacy digest, which overlooks some edits. The first load
that meets such a digest *adopts* it: it records today's fingerprint for it in the event store. So
an upgrade keeps all snapshots, and any later edit invalidates them.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from functools import cached_property
from inspect import isfunction
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from aegis_cluster.basics.fingerprints import upgrades
from aegis_cluster.basics.fingerprints.members import generated_fields, is_generated
from aegis_cluster.basics.fingerprints.upgrades import fingerprint_07, renewed
from aegis_cluster.basics.fingerprints.walker import FingerprintScope, fingerprint, methods_of
from aegis_cluster.client.plans import short_id
from aegis_cluster.errors import AegisError
from aegis_cluster.event.aggregate import AggregateRoot
from aegis_cluster.event.model import Event

if TYPE_CHECKING:
    from aegis_cluster.event.reading import Upcaster

ADOPTIONS_STREAM: Final = "$fingerprints"
"""The stream whose settings have an event for each legacy digest. No application may use this
name."""
_ADOPTION_TYPE: Final = "Adopted"
_CODES: Final[WeakKeyDictionary[type, str]] = WeakKeyDictionary()
_CODES_07: Final[WeakKeyDictionary[type, str]] = WeakKeyDictionary()

log = logging.getLogger(__name__)


class SnapshotInputs:
    """The inputs on which an aggregate's state depends, beside its events and its revision."""

    def __init__(
        self,
        attributes: list[str],
        upcasters: Mapping[str, Upcaster],
        kind: type[AggregateRoot] = AggregateRoot,
    ) -> None:
        self.kind = kind
        self._inputs = [attributes, upcasters]
        self.has_upcasters = bool(upcasters)

    @cached_property
    def legacy_digest(self) -> str:
        try:
            return upgrades.snapshot_digest(self._inputs)
        except Exception:  # noqa: BLE001 - from a proxy, with which release 0.5 stores no snapshot
            return ""

    @cached_property
    def fingerprint(self) -> str:
        return fingerprint(self._inputs, FingerprintScope.LIBRARIES)

    def fields(self) -> dict[str, str]:
        """Return the fields for a new snapshot. Without upcasters it has no fingerprint, and so
        stays valid with another version of Python."""
        fields = {"made_from": self.legacy_digest}
        if self.has_upcasters:
            fields["fingerprint"] = self.fingerprint
        return fields

    def matches(self, snapshot: Mapping[str, Any]) -> bool:
        """Whether these are the inputs of a snapshot, as far as its `fields` show."""
        if "fingerprint" in snapshot:
            return self.has_fingerprint(snapshot["fingerprint"])
        return snapshot.get("made_from") == self.legacy_digest

    def has_fingerprint(self, stored: str) -> bool:
        return stored == self.fingerprint or (
            renewed(stored, self._inputs, FingerprintScope.LIBRARIES) == self.fingerprint
        )

    def edit_since(self, snapshot: Mapping[str, Any]) -> str:
        """Return the name of the edit between a snapshot's code and the present one."""
        before = snapshot.get("code"), snapshot.get("fingerprint") or snapshot.get("made_from")
        return short_id(*before, code_of(self.kind), self.fingerprint)


def code_of(kind: type[AggregateRoot]) -> str:
    """Return the fingerprint of the code that computes an aggregate's state."""
    if kind not in _CODES:
        empty = kind.__new__(kind)  # `__init__` may give it values that differ each time
        names = "__init__", "__post_init__", "apply", "from_events", "replay", "snapshot", "restore"
        methods = [each for each in methods_of(empty, *names) if not is_generated(each)]
        own = [
            each for each in methods if getattr(each, "__module__", "") != AggregateRoot.__module__
        ]
        _CODES[kind] = fingerprint([*own, *generated_fields(kind)], FingerprintScope.APPLICATION)
    return _CODES[kind]


def _code_of_07(kind: type[AggregateRoot]) -> str:
    if kind not in _CODES_07:
        classes = [base for base in kind.__mro__ if base not in (AggregateRoot, object)]
        members = (member for base in classes for _, member in sorted(vars(base).items()))
        functions = [*filter(isfunction, members)]
        _CODES_07[kind] = fingerprint_07(functions, FingerprintScope.APPLICATION)
    return _CODES_07[kind]


def has_other_methods(snapshot: Mapping[str, Any], kind: type[AggregateRoot]) -> bool:
    code = snapshot.get("code", "")
    return code not in ("", code_of(kind)) and code != _code_of_07(kind)


class SnapshotValidator:
    """Compares the snapshots of one store with their present inputs.

    read: yields the events of `ADOPTIONS_STREAM`, newest first, within a deadline.
    append: adds one; None if nothing may be written.
    """

    def __init__(
        self,
        read: Callable[[float], AsyncGenerator[Event]],
        append: Callable[[Event], Awaitable[None]] | None,
    ) -> None:
        self._read = read
        self._append = append
        self._adopted: dict[str, str] = {}
        """The fingerprint of each legacy digest."""

    async def has_same_inputs(
        self, snapshot: Mapping[str, Any], inputs: SnapshotInputs, deadline: float
    ) -> bool:
        if not inputs.matches(snapshot):
            return False
        if "fingerprint" in snapshot or not inputs.has_upcasters:
            return True
        if inputs.legacy_digest not in self._adopted:
            self._adopted[inputs.legacy_digest] = await self._adopt(inputs, deadline)
        return inputs.has_fingerprint(self._adopted[inputs.legacy_digest])

    async def _adopt(self, inputs: SnapshotInputs, deadline: float) -> str:
        """Return the first fingerprint that was recorded for a legacy digest, or record one."""
        async with aclosing(self._read(deadline)) as events:
            recorded = [
                str(event.data["fingerprint"])
                async for event in events
                if event.data["made_from"] == inputs.legacy_digest
            ]
        if recorded:
            return recorded[-1]
        try:
            if self._append is not None:
                await self._append(Event(_ADOPTION_TYPE, inputs.fields()))
        except AegisError as error:  # a reader needs no permission to write, and no free disk
            log.info("The fingerprint of the upcasters of older snapshots is not stored: %s", error)
        return inputs.fingerprint
