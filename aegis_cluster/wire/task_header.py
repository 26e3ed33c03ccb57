"""The header that makes a message a task, and the *label* by which a queue schedules it.

The header begins with a label's options, which are all that a queue needs before the delivery. The
`ExecutionOptions` follow only if there are any, so the headers of most tasks are equal, and quick
to read.

    label: 32 bits for the hash of the key, 2 for the priority, 16 for `max_deliveries`
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Annotated, Final, NamedTuple

import msgspec

from aegis_cluster.wire.payload import TASK_HEADER

FUNCTION_HEADER: Final = "function"
RUN_HEADER: Final = "aegis-run"
"""Distinguishes the idempotency keys of a workflow from those of an earlier one with its ID."""
PRIORITIES: Final = ("high", "normal", "low")
HIGH, NORMAL, LOW = range(3)
DELIVERIES_MAX: Final = 2**16 - 1
NAME_CHARS_MAX: Final = 255
NO_KEY: Final = 0xFFFFFFFF
"""Marks a message without a key. Hashes of keys only have 31 bits."""
OPTIONS_SHIFT: Final = 32
KEY_DIGEST_BYTES: Final = 16

_OPTIONS: Final = struct.Struct("<I")
_Ms = Annotated[int, msgspec.Meta(ge=0, le=2**47)]


class ExecutionOptions(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The options that a task sets for its worker.

    name: the end of its ID; "" if that is its position.
    expires_ms: no attempt begins from this time of day on.
    is_sealed: its ID is its position with a seal; see `client.tasks.ids`.
    """

    name: Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)] = ""
    expires_ms: _Ms | None = None
    time_limit_ms: _Ms | None = None
    retry_delay_ms: _Ms | None = None
    is_sealed: bool = False


_NO_TERMS: Final = ExecutionOptions()
_TERMS: Final = msgspec.msgpack.Decoder(ExecutionOptions)


class TaskHeader(NamedTuple):
    """A header's content.

    max_deliveries: 0: that of the queue.
    """

    priority: int = NORMAL
    max_deliveries: int = 0
    terms: ExecutionOptions = _NO_TERMS

    @property
    def options(self) -> int:
        """The upper bits of its label, which are never 0."""
        return self.priority + 1 | self.max_deliveries << 2

    def without_expiry(self) -> TaskHeader:
        """Return the header by which a replayed task runs."""
        return self._replace(terms=msgspec.structs.replace(self.terms, expires_ms=None))

    def encode(self) -> bytes:
        terms = b"" if self.terms == _NO_TERMS else msgspec.msgpack.encode(self.terms)
        return _OPTIONS.pack(self.options) + terms


def header_in(headers: Sequence[tuple[str, bytes | None]]) -> TaskHeader | None:
    """Return None for a message that is no task."""
    for name, content in headers:
        if name == TASK_HEADER:
            return _decoded(content or b"")
    return None


@lru_cache(maxsize=64)
def _decoded(content: bytes) -> TaskHeader | None:
    """Kafka's clients can write any header, and a damaged one makes no task."""
    try:
        (options,) = _OPTIONS.unpack_from(content)
        rest = content[_OPTIONS.size :]
        terms = _TERMS.decode(rest) if rest else _NO_TERMS
    except struct.error, ValueError, RecursionError:
        return None
    is_valid = options & 3 and options >> 2 <= DELIVERIES_MAX
    return TaskHeader((options & 3) - 1, options >> 2, terms) if is_valid else None


def function_in(headers: Mapping[str, object]) -> str | None:
    """Return the name of the function that a decoded message calls."""
    name = headers.get(FUNCTION_HEADER)
    return name if isinstance(name, str) else None


def function_of(headers: Sequence[tuple[str, bytes | None]]) -> str | None:
    """Return the same for a record that is not decoded."""
    name = dict(headers).get(FUNCTION_HEADER)
    return None if name is None else name.decode(errors="replace")


def key_digest(key: bytes) -> bytes:
    """Return what distinguishes a key from others with the same hash."""
    return hashlib.blake2b(key, digest_size=KEY_DIGEST_BYTES).digest()


def is_task(label: int | None) -> bool:
    return label is not None and label >> OPTIONS_SHIFT != 0


def key_in(label: int | None) -> int | None:
    """Return the hash of the key; None for a message without one."""
    return None if label is None or label & NO_KEY == NO_KEY else label & NO_KEY


def priority_in(label: int | None) -> int:
    number = 0 if label is None else label >> OPTIONS_SHIFT & 3
    return number - 1 if number else NORMAL


def max_deliveries_in(label: int | None) -> int:
    """Return 0 if that of the queue applies."""
    return 0 if label is None else label >> OPTIONS_SHIFT + 2
