"""Extends a `Forbidden` error with the command that grants all the ACLs that a job needs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError, Forbidden
from aegis_cluster.security.acl.advice import GIVES, gives
from aegis_cluster.security.acl.grants import Grant
from aegis_cluster.security.acl.model import ANY, Caller, Kind, Operation, Permission
from aegis_cluster.security.acl.rules import RuleSet, decide

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient

REPORT_S: Final = 2.0


@asynccontextmanager
async def with_acl_hint(
    cluster: ClusterClient, job: str, value: str = "", **resources: Iterable[str | None]
) -> AsyncIterator[None]:
    """Put a preset into the block's `Forbidden` error, if it gives the missing permission."""
    try:
        yield
    except Forbidden as error:
        problem, has_advice, _ = str(error).partition(GIVES)
        if not has_advice or "name" not in error.details:
            raise
        user, operation, kind, name = (error.details[key] for key in ("user", *Permission._fields))
        named = tuple(
            (option, name) for option, names in resources.items() for name in names if name
        )
        grant = Grant(user, job, value, named)
        need = Permission(Operation(operation), Kind(kind), name)
        rules = grant.rules()
        is_complete = value or not named or grant.names("topic")  # not with only patterns
        if not is_complete or not decide(RuleSet(rules), Caller(user), need).is_allowed:
            raise
        needs = [Permission(rule.operation, rule.kind, rule.written_name) for rule in rules]
        await report(cluster, [n for n in needs if ANY not in n.name and n.kind != Kind.SUBJECT])
        raise Forbidden(problem + gives(grant), **error.details) from None


async def report(cluster: ClusterClient, needs: list[Permission]) -> None:
    """Have the missing ones of these permissions audited, so `aegis acl refusals` knows them before
    they are needed."""
    with suppress(AegisError):
        await cluster.check_acls(needs, cluster.deadline_in(REPORT_S))
