"""Copies the source's ACLs and quotas on request, and lists what is never copied."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.client.admin import acls, quotas
from aegis_cluster.errors import ConfigError
from aegis_cluster.migration.target import REQUEST_S
from aegis_cluster.security.acl.model import Mode, check_rule

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.migration.options import ImportOptions
    from aegis_cluster.migration.source import ImportSource


async def copy_access(
    cluster: ClusterClient,
    source: ImportSource,
    options: ImportOptions,
    *,
    is_dry_run: bool = False,
) -> list[str]:
    """Return a sentence for each thing that stays behind."""
    remarks = []
    if options.acls:
        remarks += await _copy_acls(cluster, source, is_dry_run=is_dry_run)
    if options.quotas:
        remarks += await _copy_quotas(cluster, source, is_dry_run=is_dry_run)
    if unasked := [f"--{name}" for name in ("acls", "quotas") if not getattr(options, name)]:
        remarks.append(f"Only copied on request: {', '.join(unasked)}.")
    remarks.append(
        "Never copied: passwords (`aegis user add` sets them), delegation tokens, and the configs"
        " of brokers and groups. Producers get new ids."
    )
    return remarks


async def _copy_acls(
    cluster: ClusterClient, source: ImportSource, *, is_dry_run: bool
) -> list[str]:
    rules, remarks = await source.acls()
    usable = []
    for rule in rules:
        try:
            check_rule(rule)
        except ConfigError as error:
            remarks.append(f"An ACL is not copied. {error}")
        else:
            usable.append(rule)
    if usable and not is_dry_run:
        await acls.change_rules(cluster, usable, (), cluster.deadline_in(REQUEST_S))
    if usable and (await acls.read_acls(cluster, cluster.deadline_in(REQUEST_S))).mode is Mode.OFF:
        remarks.append("The ACLs have no effect until `aegis acl enable`.")
    return remarks


async def _copy_quotas(
    cluster: ClusterClient, source: ImportSource, *, is_dry_run: bool
) -> list[str]:
    changes, remarks = await source.quotas()
    ours = {q.entity: q for q in await quotas.list_quotas(cluster, cluster.deadline_in(REQUEST_S))}
    for change in changes:
        rate = ours[change.entity].rate(change.direction) if change.entity in ours else None
        if rate is None and not is_dry_run:
            await quotas.set_quotas(cluster, [change], cluster.deadline_in(REQUEST_S))
        elif rate not in (None, change.rate):
            who = " ".join(name or "(default)" for name in change.entity if name is not None)
            remarks.append(f"The {change.direction} quota of {who} stays as it is set here.")
    return remarks
