"""The controller's decisions about users and their tokens. They are pure functions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from aegis_cluster.cluster.metadata import ChangeTokens, IssueKey, RemoveUser, RevokeKeys, SetUser
from aegis_cluster.errors import Refused
from aegis_cluster.limits import KEYS_PER_LIST_MAX, REVOKED_KEYS_MAX, TOKENS_MAX, USERS_MAX

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.wire.messages.tokens import Token
    from aegis_cluster.wire.messages.users import User


def set_user(table: MetadataTable, user: User, *, replace: bool) -> SetUser | None:
    """Add a user, or replace it. Returns None for a repeated request, which has the same salts.
    Raises `Refused`."""
    known = table.users.get(user.name)
    if known == user:
        return None
    if known is not None and not replace:
        raise Refused(
            f"User {user.name!r} exists already. With `--replace` it gets the new password.",
            user=user.name,
        )
    if known is None and len(table.users) >= USERS_MAX:
        raise Refused(
            f"Cannot add the user: a cluster is limited to {USERS_MAX} users. Remove one first.",
            user=user.name,
        )
    return SetUser(user)


def remove_user(table: MetadataTable, name: str) -> RemoveUser:
    """Remove a user. Raises `Refused`."""
    if name not in table.users:
        raise Refused(f"There is no user {name!r}. `aegis user list` shows all.", user=name)
    return RemoveUser(name)


def revoke_keys(table: MetadataTable, user: str, keys: Sequence[str]) -> RevokeKeys | None:
    """Revoke public keys. Returns None for a repeated request. Raises `Refused`."""
    new = tuple(sorted({*keys} - table.revoked_keys.keys()))
    if len(table.revoked_keys) + len(new) > REVOKED_KEYS_MAX:
        raise Refused(
            f"Cannot revoke the keys: a cluster is limited to {REVOKED_KEYS_MAX} revoked"
            " keys. Delete their files instead."
        )
    return RevokeKeys(user, new) if new else None


def issue_key(table: MetadataTable, user: str, public: str) -> IssueKey | None:
    """Accept a public key. Returns None for a repeated request. Raises `Refused`."""
    if public in table.revoked_keys or table.issued_keys.get(public, user) != user:
        raise Refused("This key was issued before. Make another one.")
    if public in table.issued_keys:
        return None
    if len(table.issued_keys) >= KEYS_PER_LIST_MAX:
        raise Refused(
            f"Cannot issue the credential: a cluster is limited to {KEYS_PER_LIST_MAX} credentials."
        )
    return IssueKey(user, public)


def add_token(table: MetadataTable, token: Token) -> ChangeTokens | None:
    """Add a token. Expired ones are removed first. Returns None for a repeated request. Raises
    `Refused`."""
    if token.user not in table.users:
        raise Refused(f"There is no user {token.user!r}. `aegis user add` adds one.")
    if token.id in table.tokens:
        if table.tokens[token.id] != token:
            raise Refused(f"Another token has the id {token.id!r}. Try again.")
        return None
    if len(table.tokens) < TOKENS_MAX:
        return ChangeTokens((token,), ())
    expired = sorted(old.id for old in table.tokens.values() if old.is_expired(token.created_ms))
    if not expired:
        raise Refused(
            f"Cannot add the token: a cluster is limited to {TOKENS_MAX} tokens. Remove one first."
        )
    return ChangeTokens((token,), tuple(expired))


def remove_token(table: MetadataTable, token_id: str) -> ChangeTokens:
    """Remove a token. Raises `Refused`."""
    if token_id not in table.tokens:
        raise Refused(f"There is no token {token_id!r}. `aegis user token list` shows all.")
    return ChangeTokens((), (token_id,))
