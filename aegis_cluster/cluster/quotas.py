"""The controller's decision about quotas. It is a pure function, as those of `controller`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from aegis_cluster.cluster.metadata import SetQuotas
from aegis_cluster.errors import Refused
from aegis_cluster.limits import QUOTAS_MAX
from aegis_cluster.wire.messages.quotas import Direction, Entity, Quota

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.wire.messages.quotas import QuotaChange


def change_quotas(table: MetadataTable, changes: Sequence[QuotaChange]) -> SetQuotas | None:
    """Return the command that changes the quotas; None if nothing would change. Raises
    `Refused`."""
    after: dict[Entity, Quota] = {}
    for entity, direction, rate in changes:
        if entity == Entity(None, None) or entity.user == "":
            raise Refused("Cannot set a quota for nobody. Name a user, a client id, or both.")
        quota = after.get(entity) or table.quotas.get(entity) or Quota(entity)
        is_write = direction is Direction.WRITE
        after[entity] = quota._replace(write=rate) if is_write else quota._replace(read=rate)
    changed = [q for q in after.values() if q != table.quotas.get(q.entity, Quota(q.entity))]
    added = sum(quota.entity not in table.quotas for quota in changed)
    if len(table.quotas) + added > QUOTAS_MAX:
        raise Refused(
            f"Cannot add the quota: a cluster is limited to {QUOTAS_MAX} quotas. Remove one first."
        )
    return SetQuotas(tuple(changed)) if changed else None
