"""Plans the removal of an abandoned import."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.migration.planning import STATUS_TOPIC
from aegis_cluster.migration.status import StatusStore, cutover_key
from aegis_cluster.migration.target import local_topics
from aegis_cluster.monitoring.explain.findings import join_names
from aegis_cluster.removal.plan import Artifact, Removal

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.migration.options import ImportOptions


async def plan_removal(engine: StreamingEngine, options: ImportOptions) -> Removal:
    """An import that still runs stops by itself once one of its copies is gone."""
    removal = Removal("the import")
    local = await local_topics(engine.cluster)
    store = StatusStore(engine)
    statuses = await store.read()
    importing = {name for name, info in local.items() if info.settings.is_importing}
    copies = sorted(filter(options.selects, importing))
    for name in copies:
        removal.add_topic(engine, name)
    cut_over = {name for name in local.keys() - importing if cutover_key(name) in statuses}
    if staying := sorted(filter(options.selects, cut_over)):
        removal.notes.append(f"These were cut over, and stay: {join_names(staying)}.")
    if copies:
        removal.notes.append("Schemas, ACLs and quotas that were copied stay.")
    if importing.difference(copies) or (options.topics and cut_over):
        keys = [key for name in copies for key in (name, cutover_key(name)) if key in statuses]
        notes = [Artifact("status of", name) for name in copies if name in statuses]
        removal.add(notes, partial(store.write, dict.fromkeys(keys)))
    elif STATUS_TOPIC in local:
        removal.add_topic(engine, STATUS_TOPIC)
    return removal
