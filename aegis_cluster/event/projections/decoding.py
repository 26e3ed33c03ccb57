"""Records how the events in a projection's tables were decoded.

The rule it protects: one table never mixes events that were decoded in different ways. Only types
that the projection has met count, so an upcaster for other events stops no projection.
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
    """upcasters: the fingerprint of each, by type. python: the release that has computed those.
    met: the types of all applied events, before and after each upcaster."""

    topic: str
    upcasters: dict[str, str]
    python: str = _PYTHON
    met: frozenset[str] = frozenset()

    @classmethod
    def of(cls, store: EventLog) -> Decoding:
        upcasters = {kind: fingerprint(_own_code(it)) for kind, it in store._upcasters.items()}
        return cls(store.topic, upcasters | ({} if store._keys is None else {_KEYS: ""}))

    @classmethod
    def read(cls, text: str) -> Decoding:
        return msgspec.json.decode(text, type=cls)

    def __str__(self) -> str:
        return msgspec.json.encode(self, order="sorted").decode()

    @property
    def options(self) -> str:
        """What a store needs beside its topic, for people."""
        return ", ".join(map(_option, sorted(self.upcasters)))

    def difference(self, own: Decoding, coming: frozenset[str] = frozenset()) -> str:
        """Why a store may not add events of these types to the tables; empty if it may."""
        if own.topic != self.topic:
            return f"from the topic {self.topic}, but this store reads {own.topic}"
        for kind in sorted((self.met | coming) & self.upcasters.keys() - own.upcasters.keys()):
            return f"with {_option(kind)}, which this store lacks"
        for kind in sorted(self.met & own.upcasters.keys()):
            if kind not in self.upcasters:
                return f"without {_option(kind)}, which this store has"
            if self.upcasters[kind] != own.upcasters[kind] and self.python == own.python:
                return f"with another version of {_option(kind)}"
        return ""

    def joined(self, own: Decoding, coming: frozenset[str] = frozenset()) -> Decoding:
        """Return the record after a store without a `difference` has added events."""
        others = {k: v for k, v in self.upcasters.items() if k not in own.upcasters}
        return Decoding(self.topic, others | own.upcasters, own.python, self.met | coming)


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
