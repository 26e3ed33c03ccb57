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

from aegis_cluster.basics.fingerprints import legacy
from aegis_cluster.basics.fingerprints.walker import FingerprintScope, fingerprint, is_comparable
from aegis_cluster.errors import AegisError
from aegis_cluster.event.aggregate import AggregateRoot
from aegis_cluster.event.model import Event

if TYPE_CHECKING:
    from aegis_cluster.event.log import Upcaster

ADOPTIONS_STREAM: Final = "$fingerprints"
"""The stream whose settings have an event for each legacy digest. No application may use this
name."""
_ADOPTION_TYPE: Final = "Adopted"
_CODES: Final[WeakKeyDictionary[type, str]] = WeakKeyDictionary()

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
            return legacy.snapshot_digest(self._inputs)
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
            return bool(snapshot["fingerprint"] == self.fingerprint)
        return snapshot.get("made_from") == self.legacy_digest


def code_of(kind: type[AggregateRoot]) -> str:
    """Return the fingerprint of an aggregate's methods. `apply` may call any of them by name."""
    if kind not in _CODES:
        classes = [base for base in kind.__mro__ if base not in (AggregateRoot, object)]
        members = (member for base in classes for _, member in sorted(vars(base).items()))
        _CODES[kind] = fingerprint([*filter(isfunction, members)], FingerprintScope.APPLICATION)
    return _CODES[kind]


def has_other_methods(snapshot: Mapping[str, Any], kind: type[AggregateRoot]) -> bool:
    code = snapshot.get("code", "")
    return is_comparable(code) and code != code_of(kind)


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
        return self._adopted[inputs.legacy_digest] == inputs.fingerprint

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
