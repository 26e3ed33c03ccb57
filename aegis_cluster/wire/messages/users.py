"""Requests about the cluster's users."""

from typing import Annotated, Any

from msgspec import Meta

from aegis_cluster.limits import USER_NAME_CHARS_MAX, USERS_MAX
from aegis_cluster.wire.messages.base import Message, Request
from aegis_cluster.wire.messages.records import Changed
from aegis_cluster.wire.protocol import Api

UserName = Annotated[str, Meta(max_length=USER_NAME_CHARS_MAX)]
_Bytes = Annotated[bytes, Meta(min_length=16, max_length=64)]


class Credential(Message):
    """What SCRAM keeps of a password (RFC 5802 §3). It checks a login, but cannot make one."""

    mechanism: Annotated[str, Meta(max_length=20)]
    salt: _Bytes
    iterations: Annotated[int, Meta(ge=4_096, le=16_384)]
    """The range that Kafka allows, and so all of its clients."""
    stored_key: _Bytes
    server_key: _Bytes


class User(Message):
    """One row of the table of users, as it is sent and stored."""

    name: UserName
    credentials: Annotated[list[Credential], Meta(max_length=4)]


def user_to_fields(user: User) -> list[Any]:
    """Return a user as plain lists, which `read` turns back."""
    return [user.name, [list(credential) for credential in user.credentials]]


class SetUser(Request[Changed]):
    """Add a user. replace: accept that it exists, and change its credentials."""

    api = Api.USER_SET
    user: User
    replace: bool


class RemoveUser(Request[Changed]):
    api = Api.USER_REMOVE
    name: UserName


class Users(Message):
    users: list[User]


class AskUsers(Request[Users]):
    """Request those of these users that exist. names: None for all."""

    api = Api.USER_LIST
    names: Annotated[list[UserName], Meta(max_length=USERS_MAX)] | None
