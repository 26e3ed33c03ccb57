"""Filters for subscriptions.

A filter runs in the client. It replaces an `if` in the program, but all messages are still sent
over the network.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from aegis_cluster.basics import arguments
from aegis_cluster.client.message import header_from
from aegis_cluster.client.user_functions import call_sync, is_async, result_as_bool
from aegis_cluster.errors import Misuse

if TYPE_CHECKING:
    from aegis_cluster.client.message import ReceivedMessage


@dataclass(frozen=True, slots=True)
class EventFilter:
    """Selects messages that meet all given conditions.

    keys: the key is one of these.
    key_prefix: the key is text that begins with this.
    headers: the message has these headers with these values.
    where: a function that gets the message and returns whether to deliver it. If it raises an
        exception, every read raises the same one until the reader seeks past that message.

    Raises `Misuse`.
    """

    keys: Set[str | bytes] | None = None
    key_prefix: str | None = None
    headers: Mapping[str, str | bytes] = field(default_factory=dict)
    where: Callable[[ReceivedMessage], bool] | None = None

    def __post_init__(self) -> None:
        if self.keys is not None:
            keys = arguments.iterable(self.keys, "keys", "give a set of keys; key_prefix takes one")
            object.__setattr__(self, "keys", frozenset(keys))
        if self.key_prefix is not None:
            arguments.instance(self.key_prefix, str, "key_prefix", "give text")
        hint = "give a mapping of names to str or bytes"
        wanted = arguments.instance(self.headers, Mapping, "headers", hint)
        arriving = {n: header_from(v) if isinstance(v, bytes) else v for n, v in wanted.items()}
        object.__setattr__(self, "headers", arriving)
        if self.where is not None and not callable(self.where):
            raise Misuse(f"where is {self.where!r}; give a function of a message.")
        if is_async(self.where):  # its coroutine would count as true
            raise Misuse("where is an async function; give a plain one, without 'async'.")

    def matches(self, message: ReceivedMessage) -> bool:
        """Whether the message meets all conditions. Raises the errors of `where`."""
        if not self._matches_envelope(message):
            return False
        return self.where is None or bool(call_sync(result_as_bool, self.where, message))

    def _matches_envelope(self, message: ReceivedMessage) -> bool:
        if self.keys is not None and message.key not in self.keys:
            return False
        if self.key_prefix is not None:
            key = message.key
            if not isinstance(key, str) or not key.startswith(self.key_prefix):
                return False
        return all(message.headers.get(name) == value for name, value in self.headers.items())
