"""Requests about the tokens with which users log in to HTTP."""

from typing import Annotated, NamedTuple

from msgspec import Meta

from aegis_cluster.limits import TOKEN_NOTE_CHARS_MAX
from aegis_cluster.wire.messages.base import Message, Request
from aegis_cluster.wire.messages.records import MetadataChanged
from aegis_cluster.wire.messages.users import UserName
from aegis_cluster.wire.protocol import Api

TokenId = Annotated[str, Meta(max_length=32)]
_Time = Annotated[int, Meta(ge=0, le=2**47)]


class Token(NamedTuple):
    """One row of the table of tokens. Its digest checks a token, but cannot make one.

    expires_ms: 0 for never.
    """

    id: TokenId
    user: UserName
    digest: Annotated[bytes, Meta(min_length=32, max_length=32)]
    created_ms: _Time
    expires_ms: _Time
    note: Annotated[str, Meta(max_length=TOKEN_NOTE_CHARS_MAX)]

    def is_expired(self, now_ms: int) -> bool:
        return 0 < self.expires_ms <= now_ms


class AddToken(Request[MetadataChanged]):
    api = Api.TOKEN_ADD
    token: Token


class RemoveToken(Request[MetadataChanged]):
    api = Api.TOKEN_REMOVE
    id: TokenId


class Tokens(Message):
    tokens: list[Token]


class AskTokens(Request[Tokens]):
    """Request the token with this id, if it exists.

    id: None for all.
    """

    api = Api.TOKEN_LIST
    id: TokenId | None
