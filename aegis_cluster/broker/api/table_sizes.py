"""Counts the entries of a shard's tables that grow with use, for its status and metrics."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.groups.table import GroupStateMachine
from aegis_cluster.broker.subscriptions.table import SubscriptionStateMachine
from aegis_cluster.broker.transactions.table import TransactionStateMachine

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.state import PartitionState

TABLES: Final = (
    "producers_in_memory",
    "producers_on_disk",
    "aborted_transactions",
    "transactional_ids",
    "groups",
    "group_configs",
    "consumer_reports",
    "queues",
    "deleted_queues",
    "unsettled_messages",
    "parked_messages",
    "task_results_in_memory",
    "unique_task_names",
    "workflows",
    "workflow_notes",
    "topics",
    "event_rows_in_memory",
    "event_rows_on_disk",
    "users",
    "tokens",
    "quotas",
    "acls",
    "revoked_keys",
    "cached_frames",
    "connections",
    "fetch_session_partitions",
    "acl_decisions",
    "producer_owners",
    "terms",
)


def table_sizes(env: Environment) -> dict[str, int]:
    """Return the entries of each table, summed over the shard's replicas."""
    table = env.metadata
    sizes = Counter(
        topics=len(table.topics),
        users=len(table.users),
        tokens=len(table.tokens),
        quotas=len(table.quotas),
        acls=len(table.acls.rules),
        revoked_keys=len(table.revoked_keys),
        cached_frames=len(env.store.cache),
    )
    sizes.update({name: count() for name, count in env.registry.sizes.items()})
    for partition in env.partitions.values():
        _count(partition.state, sizes)
        sizes["terms"] += len(partition.applier.timeline.spans)
    return {name: sizes[name] for name in TABLES}


def _count(state: PartitionState, sizes: Counter[str]) -> None:
    sizes["producers_in_memory"] += state.producers.in_memory
    sizes["producers_on_disk"] += state.producers.archived
    sizes["aborted_transactions"] += len(state.producers.aborted_ranges)
    for events in state.auxiliary_machines.values():
        if isinstance(events, EventStateMachine) and not events.is_empty:
            sizes["event_rows_in_memory"] += events.rows_in_memory
            sizes["event_rows_on_disk"] += events.rows_on_disk
    state_machine = state.state_machine
    if isinstance(state_machine, TransactionStateMachine):
        sizes["transactional_ids"] += len(state_machine.table.transactions)
    elif isinstance(state_machine, GroupStateMachine):
        sizes["groups"] += len(state_machine.table.groups)
        sizes["group_configs"] += len(state_machine.table.configs)
        sizes["consumer_reports"] += len(state_machine.table.reports)
    elif isinstance(state_machine, SubscriptionStateMachine):
        sizes["queues"] += len(state_machine.table.subscriptions)
        sizes["deleted_queues"] += len(state_machine.table.left)
        for queue in state_machine.table.subscriptions.values():
            sizes["unsettled_messages"] += queue.unsettled
            sizes["parked_messages"] += queue.parked
        for tasks in state_machine.table.task_tables.values():
            sizes["task_results_in_memory"] += len(tasks.rows)
            sizes["unique_task_names"] += len(tasks.claims)
            sizes["workflows"] += len(tasks.workflows)
            sizes["workflow_notes"] += len(tasks.workflows.mail)
