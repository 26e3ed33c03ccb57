"""Stream names and filters of them, and checks of the functions that applications give."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.basics.arguments import is_unicode
from aegis_cluster.client.user_functions import is_async
from aegis_cluster.errors import Misuse
from aegis_cluster.limits import STREAM_NAME_CHARS_MAX
from aegis_cluster.wire.event_frames import SYSTEM_PREFIX

if TYPE_CHECKING:
    from aegis_cluster.event.model import Event


def check_stream(name: object) -> None:
    """Raise `Misuse` for a value that cannot be the name of a stream."""
    if not isinstance(name, str) or not 1 <= len(name) <= STREAM_NAME_CHARS_MAX:
        raise Misuse(
            f"Invalid stream name {name!r:.300}. Give a string of 1 to {STREAM_NAME_CHARS_MAX}"
            " characters."
        )
    if name.startswith(SYSTEM_PREFIX):
        raise Misuse(f"{name!r}: names that begin with '$' are the store's own. Use another one.")
    if name.endswith("*"):
        raise Misuse(f"{name!r}: a '*' at the end stands for many streams, so no name ends so.")
    try:
        name.encode()
    except UnicodeEncodeError:
        raise Misuse(f"{name!r} is not text that UTF-8 can encode.") from None


def is_prefix(text: object) -> bool:
    """Whether the name of a stream can begin with this."""
    return isinstance(text, str) and len(text) <= STREAM_NAME_CHARS_MAX and is_unicode(text)


def check_synchronous(owner: object, *functions: str) -> None:
    """Raise `Misuse` if one of these methods of an object or class is async. They are called from
    plain functions, which cannot await them."""
    for name in functions:
        if is_async(getattr(owner, name, None)):
            of = owner if isinstance(owner, type) else type(owner)
            raise Misuse(f"{of.__name__}.{name} is async, so it would do nothing; write 'def'.")


class Filter(NamedTuple):
    """Selects events by the name or prefix of their stream, and by type (None: all)."""

    name: str | None
    prefix: str
    types: frozenset[str] | None

    @classmethod
    def of(cls, pattern: str, types: Collection[str] | None) -> Filter:
        """Create a filter from the name of a stream, or a prefix and `*`. Raises `Misuse`."""
        if isinstance(types, str):
            types = [types]
        if types is not None and not isinstance(types, Collection):
            raise Misuse(f"event_types = {types!r}: give names of types, or None for all.")
        chosen = None if types is None else frozenset(types)
        if not isinstance(pattern, str) or not pattern or "*" in pattern[:-1]:
            raise Misuse(
                f"{pattern!r}: give the name of a stream, a prefix with a star ('account-*') for"
                " several streams, or '*' for all."
            )
        if pattern.endswith("*"):
            return cls(None, pattern[:-1], chosen)
        check_stream(pattern)
        return cls(pattern, "", chosen)

    def __str__(self) -> str:
        streams = repr(self.name or f"{self.prefix}*")
        return streams if self.types is None else f"{streams} with the types {sorted(self.types)}"

    @property
    def is_narrow(self) -> bool:
        """Whether the index of streams may find its events sooner than the log."""
        return self.name is not None or (bool(self.prefix) and is_prefix(self.prefix))

    def of_types(self, events: list[Event]) -> list[Event]:
        types = self.types
        return events if types is None else [event for event in events if event.event_type in types]

    def wants_stream(self, stream: str) -> bool:
        if self.name is not None:
            return stream == self.name
        return stream.startswith(self.prefix) and not stream.startswith(SYSTEM_PREFIX)

    def wants(self, event: Event) -> bool:
        is_of_type = self.types is None or event.event_type in self.types
        return is_of_type and self.wants_stream(event.aggregate_id or "")
