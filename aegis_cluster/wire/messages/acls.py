"""Requests about the cluster's ACL rules.

A grant records the options of one `aegis acl add`, from which rules were made. A need is an
operation on a resource. Native clients authenticate with keys, and the others at a gateway.
"""

from typing import Annotated

from msgspec import Meta

from aegis_cluster.limits import RULES_AT_ONCE_MAX
from aegis_cluster.security.acl.grants import Grant
from aegis_cluster.security.acl.model import Mode, Permission, Rule
from aegis_cluster.wire.messages.base import EmptyReply, Message, Number, Request, Text
from aegis_cluster.wire.messages.records import MetadataChanged
from aegis_cluster.wire.protocol import Api

SomeRules = Annotated[list[Rule], Meta(max_length=RULES_AT_ONCE_MAX)]
SomeGrants = Annotated[list[Grant], Meta(max_length=RULES_AT_ONCE_MAX)]


def in_chunks[T](rows: list[T]) -> list[list[T]]:
    return [rows[at : at + RULES_AT_ONCE_MAX] for at in range(0, len(rows), RULES_AT_ONCE_MAX)]


class ChangeRules(Request[MetadataChanged]):
    """Remove some rules and add others, all or none. A repeat changes nothing more."""

    api = Api.RULES_CHANGE
    added: SomeRules
    removed: SomeRules


class SetMode(Request[MetadataChanged]):
    """Set the mode of ACLs.

    without_keys: enforce the rules at the gateways although native clients have no keys.
    """

    api = Api.RULES_MODE
    mode: Mode
    without_keys: bool = False


class KnownAcls(Message):
    """The ACLs, or their changes.

    is_whole: `added` has all rules; else, the two lists are the changes since the version in the
        request. Both are in chunks.
    has_keys: this node knows its native clients by their keys.
    """

    version: Number
    mode: Mode
    has_keys: bool
    is_whole: bool
    added: list[SomeRules]
    removed: list[SomeRules]


class AskAcls(Request[KnownAcls]):
    """Request the ACLs.

    version: that of the sender's copy, if it has one.
    """

    api = Api.RULES_LIST
    version: Number | None


class CheckAcls(Request[EmptyReply]):
    """Check the permissions that the sender will need. Each missing one is audited."""

    api = Api.RULES_CHECK
    needs: Annotated[list[Permission], Meta(max_length=RULES_AT_ONCE_MAX)]


class ChangeGrants(Request[MetadataChanged]):
    """Record and forget grants. That changes no ACL."""

    api = Api.GRANT_CHANGE
    added: SomeGrants
    removed: SomeGrants


class Grants(Message):
    chunks: list[SomeGrants]


class AskGrants(Request[Grants]):
    api = Api.GRANT_LIST
    user: Text
