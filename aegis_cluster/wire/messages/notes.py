"""Requests about notes: the dashboard's sessions and recent forms, which all gateways share."""

from typing import Annotated, NamedTuple

from msgspec import Meta

from aegis_cluster.limits import NOTE_BYTES_MAX
from aegis_cluster.wire.messages.base import Message, Number, Request, ShortText, Text
from aegis_cluster.wire.messages.records import MetadataChanged
from aegis_cluster.wire.protocol import Api


class Note(NamedTuple):
    """A value that expires.

    owner: each one has only so many notes, so that nobody can push out those of others.
    """

    key: ShortText
    owner: Text
    value: Annotated[bytes, Meta(max_length=NOTE_BYTES_MAX)]
    expires_ms: Number


class SetNote(Request[MetadataChanged]):
    """Store a note. One that has expired removes its key.

    replaces: otherwise, the request is refused if the key has another note.
    """

    api = Api.NOTE_SET
    note: Note
    now_ms: Number
    replaces: bool


class FoundNote(Message):
    note: Note | None


class AskNote(Request[FoundNote]):
    api = Api.NOTE_READ
    key: ShortText
