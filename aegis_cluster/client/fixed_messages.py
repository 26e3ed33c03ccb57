"""Encodes messages when they are handed over, so that later changes have no effect on them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, ValuesView
from copy import copy
from itertools import repeat, zip_longest
from typing import Any, Final

from aegis_cluster.basics.text.suggestions import is_series
from aegis_cluster.client.message import Message, ReceivedMessage
from aegis_cluster.wire.copies import SCALARS, copy_value
from aegis_cluster.wire.payload import EncodedPayload, encode_payloads

_COLLECTIONS: Final = (list, tuple, deque, set, frozenset, ValuesView)
_MISSING: Final = object()


def frozen_payload(payload: Any) -> Any:
    """Return a payload that cannot change any more."""
    if type(payload) in SCALARS or type(payload) is EncodedPayload:
        return payload
    return EncodedPayload.of(payload)


def frozen_message(message: Any) -> Any:
    """Return a `Message` or a plain payload that cannot change any more."""
    if not isinstance(message, Message):
        return frozen_payload(message)
    payload = frozen_payload(message.payload)
    headers = copy_value(message.headers)
    if type(message) is Message or isinstance(message, ReceivedMessage):
        return Message(message.key, payload, headers, message.timestamp)
    duplicate = copy(message)
    object.__setattr__(duplicate, "payload", payload)
    object.__setattr__(duplicate, "headers", headers)
    return duplicate


def fixed_messages(messages: Any) -> Any:
    """Fix a collection of messages now, and those of an iterator as they are yielded."""
    if type(messages) is not list and not is_series(messages):
        return messages  # the call refuses it
    if not isinstance(messages, _COLLECTIONS):
        return map(frozen_message, messages)
    listed = list(messages)
    kinds = set(map(type, listed))
    if kinds <= SCALARS:
        return listed
    if kinds == {dict} and (encoded := encode_payloads(listed)) is not None:
        return list(map(EncodedPayload, encoded[0], repeat(encoded[1])))
    return list(map(frozen_message, listed))


def list_in_lockstep(messages: Iterable[Any], keys: Iterable[Any]) -> tuple[list[Any], list[Any]]:
    """List messages and their keys in turns, since both may come from one reused object."""
    if isinstance(messages, _COLLECTIONS) or isinstance(keys, _COLLECTIONS):
        return list(messages), list(keys)
    pairs = list(zip_longest(messages, keys, fillvalue=_MISSING))
    return (
        [message for message, _ in pairs if message is not _MISSING],
        [key for _, key in pairs if key is not _MISSING],
    )
