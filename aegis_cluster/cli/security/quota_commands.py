"""`aegis quota set | remove | list`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.cli.acl.remarks import on_user
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import Output, byte_rate, cluster_command
from aegis_cluster.cli.output import tables
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.client.admin.quotas import list_quotas, read_usages, set_quotas
from aegis_cluster.client.admin.users import credentials_of
from aegis_cluster.limits import QUOTA_NAME_CHARS_MAX
from aegis_cluster.security.acl.model import ANONYMOUS
from aegis_cluster.wire.messages.quotas import DEFAULT, Direction, Entity, Quota, QuotaChange

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine


@click.group()
def quota() -> None:
    """Limit the bytes that users write and read."""


def _entity_options(command: Callable[..., None]) -> Callable[..., None]:
    @click.option("--user", metavar="NAME", help="The user.")
    @click.option("--default", is_flag=True, help="Each user that has no quota of its own.")
    @click.option("--client-id", metavar="ID", help="Only Kafka clients with this id.")
    @click.option("--default-client-id", is_flag=True, help="Each id that has no quota of its own.")
    @functools.wraps(command)
    def collecting(
        *,
        user: str | None,
        default: bool,
        client_id: str | None,
        default_client_id: bool,
        **others: Any,
    ) -> None:
        entity = Entity(_name(user, default), _name(client_id, default_client_id))
        if entity == Entity(None):
            raise click.UsageError("Say whose quota it is: --user NAME, or --default.")
        command(entity=entity, **others)

    return collecting


def _name(name: str | None, is_default: bool) -> str | None:
    if name is None:
        return DEFAULT if is_default else None
    if is_default:
        raise click.UsageError("Give either a name or the default.")
    if not 0 < len(name) <= QUOTA_NAME_CHARS_MAX or not name.isprintable() or "*" in name:
        raise click.UsageError(
            f"Give one name of 1 to {QUOTA_NAME_CHARS_MAX} characters, or --default for each user."
        )
    return name


def _rate(context: click.Context, option: click.Parameter, text: str | None) -> int | None:
    rate = byte_rate(context, option, text)
    if rate == 0:
        raise click.BadParameter("give more than 0; `aegis quota remove` ends a limit")
    return rate


@quota.command("set")
@_entity_options
@click.option(
    "--write",
    callback=_rate,
    metavar="RATE",
    help="The write limit for the whole cluster, such as 1MB/s.",
)
@click.option(
    "--read", callback=_rate, metavar="RATE", help="The read limit for the whole cluster."
)
@cluster_command()
async def set_command(
    engine: StreamingEngine, entity: Entity, write: int | None, read: int | None
) -> Output:
    """Set the bytes per second of a user. Faster clients are throttled.

    \b
    Examples:
      aegis quota set --user billing --write 1MB/s --read 5MB/s
      aegis quota set --default --write 20MB/s
    """
    rates = {Direction.WRITE: write, Direction.READ: read}
    changes = [QuotaChange(entity, direction, rate) for direction, rate in rates.items() if rate]
    if not changes:
        raise click.UsageError("Give a rate: --write 1MB/s, --read 1MB/s, or both.")
    await set_quotas(engine.cluster, changes, engine.deadline(None))
    known = await list_quotas(engine.cluster, engine.deadline(None))
    new_quota = next((each for each in known if each.entity == entity), Quota(entity, write, read))
    if entity.user is not None and entity.user != DEFAULT:
        credentials = await credentials_of(engine.cluster, entity.user, engine.deadline(None))
        # Warn if the user's credentials suggest that the quota will not apply.
        note(*on_user(entity.user, credentials))
    if entity.client_id is None and not engine.cluster.has_keys:
        note(
            "This cluster has no keys, so the quota applies only to Kafka clients. Without"
            f" authentication, these are the user {ANONYMOUS}."
        )
    return plain_quota(new_quota), lambda: show_quotas([new_quota])


@quota.command()
@_entity_options
@click.option("--write", is_flag=True, help="Only the limit for writing.")
@click.option("--read", is_flag=True, help="Only the limit for reading.")
@cluster_command()
async def remove(engine: StreamingEngine, entity: Entity, write: bool, read: bool) -> Output:
    """Remove the quota of a user; the default quota then applies.

    \b
    Example:
      aegis quota remove --user billing
    """
    directions = [Direction.WRITE] * write + [Direction.READ] * read or list(Direction)
    known = await list_quotas(engine.cluster, engine.deadline(None))
    if not any(each.entity == entity and any(map(each.rate, directions)) for each in known):
        raise CommandFailed("There is no such quota. `aegis quota list` shows all.")
    changes = [QuotaChange(entity, direction, None) for direction in directions]
    await set_quotas(engine.cluster, changes, engine.deadline(None))
    return entity._asdict() | {"removed": directions}, "removed the quota"


@quota.command("list")
@cluster_command()
async def list_command(engine: StreamingEngine) -> Output:
    """List the quotas, and how long they have throttled each client.

    \b
    Example:
      aegis quota list
    """
    quotas = await list_quotas(engine.cluster, engine.deadline(None))
    quotas.sort(key=lambda each: [name or "" for name in each.entity])
    usages = await read_usages(engine.cluster, engine.deadline(None)) if quotas else []
    used = [
        budget.entity._asdict() | {"direction": budget.direction, "bytes": size, "delayed_ms": ms}
        for budget, size, ms in usages
    ]

    def show() -> None:
        show_quotas(quotas)
        for budget, _, delayed_ms in usages:
            if delayed_ms >= 1_000:
                who = " with ".join(map(repr, filter(None, budget.entity)))
                note(f"{who} has waited {delayed_ms // 1_000:,} s to {budget.direction}.")

    return {"quotas": list(map(plain_quota, quotas)), "usage": used}, show


def plain_quota(given: Quota) -> dict[str, Any]:
    return given.entity._asdict() | {"write": given.write, "read": given.read}


def show_quotas(quotas: list[Quota]) -> None:
    rows = [
        [*entity, *(rate and f"{tables.size(rate)}/s" for rate in rates)]
        for entity, *rates in quotas
    ]
    empty = "There are no quotas; `aegis quota set` adds one."
    tables.show(["user", "client id", "write", "read"], rows, empty=empty)
