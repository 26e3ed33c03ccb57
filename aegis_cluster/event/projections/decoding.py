"""Records how the events in a projection's tables were decoded.

The rule it protects: tables that have always had an upcaster, or keys, get no event without them.
Other differences are only reported: applications add and edit upcasters all the time, mostly
without another result, and their old and new versions run side by side.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import partial
from types import CodeType
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.event.fingerprint import fingerprint

if TYPE_CHECKING:
    from aegis_cluster.event.log import EventLog
    from aegis_cluster.event.model import Event

_KEYS: Final = ""
"""Stands for `subject_keys` among the types of events. No type is empty."""
_PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"


class Decoding(msgspec.Struct, frozen=True):
    """How a store decodes its events.

    upcasters: the fingerprint of each, by type.
    needed: those that the tables began with.
    python: the release that has computed the fingerprints.
    met: the types of all applied events, before and after each upcaster.
    """

    topic: str
    upcasters: dict[str, str]
    needed: frozenset[str] = frozenset()
    python: str = _PYTHON
    met: frozenset[str] = frozenset()

    @classmethod
    def of(cls, store: EventLog) -> Decoding:
        upcasters = {kind: fingerprint(_own_code(it)) for kind, it in store.upcasters.items()}
        if store.subject_keys is not None:
            upcasters |= {_KEYS: ""}
        return cls(store.topic, upcasters, frozenset(upcasters))

    @classmethod
    def read(cls, text: str) -> Decoding:
        return msgspec.json.decode(text, type=cls)

    def __str__(self) -> str:
        return msgspec.json.encode(self, order="sorted").decode()

    @property
    def options(self) -> str:
        """What a store needs beside its topic, for people."""
        return ", ".join(map(_option, sorted(self.upcasters)))

    def lack(self, own: Decoding, coming: frozenset[str]) -> str:
        """Why a store may not add events of these types to the tables; empty if it may."""
        if lacking := coming & self.needed - own.upcasters.keys():
            return f"with {_option(min(lacking))}, which this store lacks"
        return ""

    def difference(self, own: Decoding, coming: frozenset[str]) -> str:
        """How a store reads these or earlier events in another way; empty if it does not."""
        if own.topic != self.topic:
            return f"from the topic {self.topic}, but this store reads {own.topic}"
        if lacking := (self.met | coming) & self.upcasters.keys() - own.upcasters.keys():
            return f"with {_option(min(lacking))}, which this store lacks"
        for kind in sorted(self.met & own.upcasters.keys()):
            if kind not in self.upcasters:
                return f"without {_option(kind)}, which this store has"
            if self.upcasters[kind] != own.upcasters[kind] and self.python == own.python:
                return f"with another version of {_option(kind)}"
        return ""

    def joined(self, own: Decoding, coming: frozenset[str]) -> Decoding:
        """Return the record after a store without a `lack` has added events."""
        upcasters = self.upcasters | own.upcasters
        needed = self.needed | (own.needed & {_KEYS})
        return Decoding(own.topic, upcasters, needed, own.python, self.met | coming)


def types_in(events: Iterable[Event], own: Decoding) -> frozenset[str]:
    types = {event.event_type for event in events}
    if any(event.subject is not None for event in events):
        types.add(_KEYS)
    if own.upcasters:
        types.update(kind for event in events for kind in getattr(event, "_upcast_from", ()))
    return frozenset(types)


def _option(kind: str) -> str:
    return "subject_keys" if kind == _KEYS else f"the upcaster of {kind!r}"


def _own_code(upcaster: Any) -> Any:
    """Return an upcaster's code and constants. What else it uses may differ between processes."""
    if isinstance(upcaster, partial):
        return [_own_code(upcaster.func), _constants(*upcaster.args, *upcaster.keywords.values())]
    code = getattr(upcaster, "__code__", None)
    if not isinstance(code, CodeType):
        return None
    return [_instructions(code), _constants(*upcaster.__defaults__ or ())]


def _instructions(code: CodeType) -> Any:
    constants = [_instructions(it) if isinstance(it, CodeType) else it for it in code.co_consts]
    return [code.co_code, code.co_names, constants]


def _constants(*values: Any) -> list[Any]:
    return [value for value in values if isinstance(value, int | float | str)]
