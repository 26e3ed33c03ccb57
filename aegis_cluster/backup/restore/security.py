"""The security of a restored cluster. ACLs and users are in a backup; key pairs and listeners not.

A cluster that had keys has keys again, unless the operator decides otherwise.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.cluster.acls import KeyUsers, has_administrator
from aegis_cluster.node.local_cluster.local_keys import CLIENT, can_name_client
from aegis_cluster.security.acl.model import ADMINISTER, ANONYMOUS, ANY, Caller, Kind, Mode
from aegis_cluster.security.acl.rules import decide

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable

LOCAL_HOST: Final = "127.0.0.1"


class SavedSecurity(NamedTuple):
    """The security settings that protected the cluster of a backup.

    had_keys: None if the backup does not say.
    logins: the users that have a password or a token.
    local_administrator: one for whom a key pair can be made, and who may connect from this machine.
    credentials: the users that have a valid credential.
    has_anonymous: clients without a login had rights.
    """

    had_keys: bool | None
    enforces_acls: bool
    logins: list[str]
    administrators: list[str]
    local_administrator: str | None
    credentials: list[str]
    has_anonymous: bool

    @property
    def needs_keys(self) -> bool:
        """Whether it had keys. For a backup that does not say, its administrators show that."""
        if self.had_keys is None:
            return self.enforces_acls and bool(self.administrators)
        return self.had_keys


def security_of(table: MetadataTable, had_keys: bool | None) -> SavedSecurity:
    rules = table.acls.rules
    named = rules.users(Kind.CLUSTER) - {ANY, ANONYMOUS, CLIENT}
    administrators = [
        user
        for user in (CLIENT, *sorted(named))
        if has_administrator(rules, KeyUsers([user], LOCAL_HOST))
    ]
    local = (
        user
        for user in filter(can_name_client, administrators)
        if decide(rules, Caller(user, LOCAL_HOST), ADMINISTER).is_allowed
    )
    enforces = table.acls.mode is Mode.ENFORCE
    logins = sorted({*table.users, *(token.user for token in table.tokens.values())})
    users = {user for key, user in table.issued_keys.items() if key not in table.revoked_keys}
    # Without any administrator in its ACLs, the new cluster makes `CLIENT` one.
    first = next(local, None if administrators else CLIENT)
    has_anonymous = rules.allows_something(ANONYMOUS)
    return SavedSecurity(
        had_keys, enforces, logins, administrators, first, sorted(users), has_anonymous
    )
