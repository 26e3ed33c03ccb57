"""Records by which code the tables of a projection were built, and how their events were
decoded."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from aegis_cluster.basics.fingerprints import upgrades
from aegis_cluster.basics.fingerprints.upgrades import fingerprint_07
from aegis_cluster.basics.fingerprints.walker import FingerprintScope, fingerprint, methods_of
from aegis_cluster.client.plans import short_id

if TYPE_CHECKING:
    from aegis_cluster.event.log import EventLog
    from aegis_cluster.event.model import Event

_KEYS: Final = ""
"""Stands for `subject_keys` among the types of events. No type is empty."""
_METHODS: Final = ("create", "apply", "key", "begin", "fold")
_PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"


class Fingerprints(NamedTuple):
    """An upcaster's own code, and that code with all that it uses of the application."""

    own_code: str
    application: str


class Decoding(msgspec.Struct, frozen=True):
    """How a store decodes its events.

    upcasters: by type, the digest that release 0.5 compares.
    needed: those that the tables began with.
    python: the version that has computed those digests.
    met: the types of all applied events, before and after each upcaster.
    fingerprints: by type. Release 0.5 drops them when it writes the record.
    code: the fingerprint of the projection's own functions; empty if it is not known.
    replaced: the earlier versions of this revision, each by its `version`.
    failed_at: the position at which the projection has stopped, because `apply` failed.
    """

    topic: str
    upcasters: dict[str, str]
    needed: frozenset[str] = frozenset()
    python: str = _PYTHON
    met: frozenset[str] = frozenset()
    fingerprints: dict[str, Fingerprints] = msgspec.field(default_factory=dict)
    code: str = ""
    replaced: tuple[str, ...] = ()
    failed_at: str | None = None

    @classmethod
    def of(cls, store: EventLog, projection: object = None) -> Decoding:
        upcasters = {}
        fingerprints = {}
        for kind, upcaster in store.upcasters.items():
            upcasters[kind] = upgrades.projection_digest(upcaster)
            fingerprints[kind] = Fingerprints(
                fingerprint(upcaster, FingerprintScope.OWN_CODE),
                fingerprint(upcaster, FingerprintScope.APPLICATION),
            )
        if store.subject_keys is not None:
            upcasters |= {_KEYS: ""}
        code = ""
        if projection is not None:
            parts = [*methods_of(projection, *_METHODS), *_selection_of(projection)]
            code = fingerprint(parts, FingerprintScope.APPLICATION)
        needed = frozenset(upcasters)
        return cls(store.topic, upcasters, needed, fingerprints=fingerprints, code=code)

    @classmethod
    def read(cls, text: str) -> Decoding:
        return msgspec.json.decode(text, type=cls)

    def renewed(self, current: Decoding, store: EventLog, projection: object) -> Decoding:
        """Return it with the present fingerprints where release 0.7 has seen the same code."""
        scope = FingerprintScope.APPLICATION
        fingerprints = self.fingerprints | {
            kind: current.fingerprints[kind]
            for kind, stored in self.fingerprints.items()
            if kind in store.upcasters and stored != current.fingerprints[kind]
            if stored.application == fingerprint_07(store.upcasters[kind], scope)
        }
        code = self.code
        if code not in ("", current.code):
            methods = [getattr(projection, name, None) for name in _METHODS]
            if code == fingerprint_07([*methods, *_selection_of(projection)], scope):
                code = current.code
        return replace(self, fingerprints=fingerprints, code=code)

    @property
    def version(self) -> str:
        return short_id(self.code, {kind: it.application for kind, it in self.fingerprints.items()})

    def __str__(self) -> str:
        return msgspec.json.encode(self, order="sorted").decode()

    @property
    def options(self) -> str:
        """The options that a store needs beside its topic, as text for people."""
        return ", ".join(map(_option, sorted(self.upcasters)))

    def lack(self, current: Decoding, coming: frozenset[str]) -> str:
        """Why a store may not add events of these types to the tables; empty if it may."""
        if lacking := coming & self.needed - current.upcasters.keys():
            return f"with {_option(min(lacking))}, which this store lacks"
        return ""

    def difference(self, current: Decoding, coming: frozenset[str]) -> str:
        """How a store reads these or earlier events in another way; empty if it does not."""
        if current.topic != self.topic:
            return f"from the topic {self.topic}, but this store reads {current.topic}"
        if lacking := (self.met | coming) & self.upcasters.keys() - current.upcasters.keys():
            return f"with {_option(min(lacking))}, which this store lacks"
        for kind in sorted(self.met & current.upcasters.keys()):
            if kind not in self.upcasters:
                return f"without {_option(kind)}, which this store has"
            if self._has_other_code(current, kind):
                return f"with another version of {_option(kind)}"
        return ""

    def is_edited(self, current: Decoding) -> bool:
        """Whether the tables are known to come from other functions of the projection."""
        return self.code not in ("", current.code)

    def _has_other_code(self, current: Decoding, kind: str) -> bool:
        if kind in self.fingerprints:
            return self.fingerprints[kind].application != current.fingerprints[kind].application
        return self.upcasters[kind] != current.upcasters[kind]

    def joined(self, current: Decoding, coming: frozenset[str]) -> Decoding:
        """Return the record after a store without a `lack` has added events."""
        upcasters = self.upcasters | current.upcasters
        needed = self.needed | (current.needed & {_KEYS})
        fingerprints = self.fingerprints | current.fingerprints
        met = self.met | coming
        return Decoding(
            current.topic,
            upcasters,
            needed,
            current.python,
            met,
            fingerprints,
            current.code,
            self.replaced,
        )


def _selection_of(projection: object) -> list[str]:
    types = getattr(projection, "event_types", None) or ()
    return [getattr(projection, "streams", "*"), *sorted(types)]


def types_in(events: Iterable[Event], decoding: Decoding) -> frozenset[str]:
    types = {event.event_type for event in events}
    if any(event.subject is not None for event in events):
        types.add(_KEYS)
    if decoding.upcasters:
        types.update(kind for event in events for kind in getattr(event, "_upcast_from", ()))
    return frozenset(types)


def _option(kind: str) -> str:
    return "subject_keys" if kind == _KEYS else f"the upcaster of {kind!r}"
