"""Requests about the cluster's users."""

import re
from typing import Annotated, Any, Final

from msgspec import Meta

from aegis_cluster.limits import KEYS_PER_LIST_MAX, USER_NAME_CHARS_MAX, USERS_MAX
from aegis_cluster.wire.messages.base import Message, Request, Text
from aegis_cluster.wire.messages.records import MetadataChanged
from aegis_cluster.wire.protocol import Api

UserName = Annotated[str, Meta(max_length=USER_NAME_CHARS_MAX)]
_Bytes = Annotated[bytes, Meta(min_length=16, max_length=64)]
_PublicKey = Annotated[str, Meta(max_length=40)]
SALT_BYTES: Final = range(1, 65)
ITERATIONS: Final = range(4_096, 16_385)
"""The range that Kafka allows, and so all of its clients."""
_NAME: Final = re.compile(rf"[\w.@+-]{{1,{USER_NAME_CHARS_MAX}}}", re.ASCII)


def name_fault(name: str) -> str:
    """Return why a new user cannot have this name; "" if it can."""
    if _NAME.fullmatch(name):
        return ""
    return f"a user's name has 1 to {USER_NAME_CHARS_MAX} letters, digits and signs of . _ - @ +"


class Credential(Message):
    """The values that SCRAM stores of a password (RFC 5802 §3). A credential checks a login, but
    cannot make one."""

    mechanism: Annotated[str, Meta(max_length=20)]
    salt: Annotated[bytes, Meta(min_length=SALT_BYTES[0], max_length=SALT_BYTES[-1])]
    iterations: Annotated[int, Meta(ge=ITERATIONS[0], le=ITERATIONS[-1])]
    stored_key: _Bytes
    server_key: _Bytes


class User(Message):
    """One row of the table of users, as it is sent and stored."""

    name: UserName
    credentials: Annotated[list[Credential], Meta(max_length=4)]


def user_to_fields(user: User) -> list[Any]:
    """Return a user as plain lists, which `read` turns back."""
    return [user.name, [list(credential) for credential in user.credentials]]


class SetUser(Request[MetadataChanged]):
    """Add a user.

    replace: accept that it exists, and change its credentials.
    """

    api = Api.USER_SET
    user: User
    replace: bool


class RemoveUser(Request[MetadataChanged]):
    api = Api.USER_REMOVE
    name: UserName


class Users(Message):
    users: list[User]


class AskUsers(Request[Users]):
    """Request those of these users that exist.

    names: None for all.
    """

    api = Api.USER_LIST
    names: Annotated[list[UserName], Meta(max_length=USERS_MAX)] | None


class Key(Message):
    """A client key in a node's files.

    state: "active", "revoked", or "gateway" for one that bypasses ACLs.
    warning: why it may be there by mistake.
    """

    user: str
    public: str
    file: str
    state: str
    warning: str = ""


class Keys(Message):
    keys: list[Key]


class AskKeys(Request[Keys]):
    """Request the client keys of the node that answers.

    user: None for all.
    """

    api = Api.KEY_LIST
    user: Text | None


class RevokeKeys(Request[MetadataChanged]):
    """Have all nodes reject these public keys for ever, whatever their files say."""

    api = Api.KEY_REVOKE
    user: UserName
    keys: Annotated[list[_PublicKey], Meta(max_length=KEYS_PER_LIST_MAX)]


class IssueKey(Request[MetadataChanged]):
    """Have all nodes accept this public key, as one of this user."""

    api = Api.KEY_ISSUE
    user: UserName
    public: Annotated[str, Meta(min_length=40, max_length=40)]
