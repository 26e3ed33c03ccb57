"""Records how the events in a projection's tables were decoded.

The rule it protects: tables that have always had an upcaster, or keys, get no event without them.
Other differences are only reported: applications add and edit upcasters all the time, mostly
without another result, and their old and new versions run side by side."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.basics.fingerprints import legacy
from aegis_cluster.basics.fingerprints.walker import FingerprintScope, fingerprint, is_comparable

if TYPE_CHECKING:
    from aegis_cluster.event.log import EventLog
    from aegis_cluster.event.model import Event

_KEYS: Final = ""
"""Stands for `subject_keys` among the types of events. No type is empty."""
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
    """

    topic: str
    upcasters: dict[str, str]
    needed: frozenset[str] = frozenset()
    python: str = _PYTHON
    met: frozenset[str] = frozenset()
    fingerprints: dict[str, Fingerprints] = msgspec.field(default_factory=dict)
    code: str = ""

    @classmethod
    def of(cls, store: EventLog, projection: object = None) -> Decoding:
        upcasters = {}
        fingerprints = {}
        for kind, upcaster in store.upcasters.items():
            upcasters[kind] = legacy.projection_digest(upcaster)
            fingerprints[kind] = Fingerprints(
                fingerprint(upcaster, FingerprintScope.OWN_CODE),
                fingerprint(upcaster, FingerprintScope.APPLICATION),
            )
        if store.subject_keys is not None:
            upcasters |= {_KEYS: ""}
        code = "" if projection is None else _code_of(projection)
        needed = frozenset(upcasters)
        return cls(store.topic, upcasters, needed, fingerprints=fingerprints, code=code)

    @classmethod
    def read(cls, text: str) -> Decoding:
        return msgspec.json.decode(text, type=cls)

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

    def lacks_keys(self, coming: frozenset[str]) -> bool:
        return _KEYS in coming and _KEYS not in self.upcasters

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

    def possible_difference(self, current: Decoding) -> str:
        """How a store may read earlier events in another way; empty if it does not. That is no
        reason to stop, since an application's values may differ between its processes."""
        for kind in sorted(self.met & current.fingerprints.keys()):
            stored = self._comparable(kind)
            if stored is not None and stored.application != current.fingerprints[kind].application:
                return f"with other constants or helpers of {_option(kind)}"
        return ""

    def is_edited(self, current: Decoding) -> bool:
        """Whether the tables are known to come from other functions of the projection."""
        return is_comparable(self.code) and self.code != current.code

    def _has_other_code(self, current: Decoding, kind: str) -> bool:
        if (stored := self._comparable(kind)) is not None:
            return stored.own_code != current.fingerprints[kind].own_code
        return self.upcasters[kind] != current.upcasters[kind] and self.python == current.python

    def _comparable(self, kind: str) -> Fingerprints | None:
        stored = self.fingerprints.get(kind)
        return stored if stored is not None and is_comparable(stored.own_code) else None

    def joined(self, current: Decoding, coming: frozenset[str]) -> Decoding:
        """Return the record after a store without a `lack` has added events."""
        upcasters = self.upcasters | current.upcasters
        needed = self.needed | (current.needed & {_KEYS})
        fingerprints = self.fingerprints | current.fingerprints
        code = self.code if is_comparable(self.code) else current.code
        met = self.met | coming
        return Decoding(current.topic, upcasters, needed, current.python, met, fingerprints, code)


def _code_of(projection: object) -> str:
    functions = [getattr(projection, n, None) for n in ("create", "apply", "key", "begin", "fold")]
    streams = getattr(projection, "streams", "*")
    types = getattr(projection, "event_types", None) or ()
    return fingerprint([*functions, streams, *sorted(types)], FingerprintScope.APPLICATION)


def types_in(events: Iterable[Event], decoding: Decoding) -> frozenset[str]:
    types = {event.event_type for event in events}
    if any(event.subject is not None for event in events):
        types.add(_KEYS)
    if decoding.upcasters:
        types.update(kind for event in events for kind in getattr(event, "_upcast_from", ()))
    return frozenset(types)


def _option(kind: str) -> str:
    return "subject_keys" if kind == _KEYS else f"the upcaster of {kind!r}"
