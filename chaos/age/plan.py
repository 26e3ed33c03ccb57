"""What a seed decides before a run of old age starts, and the limits that such a run lowers."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import limits
from aegis_cluster.basics import deadlines
from aegis_cluster.broker.api import listeners
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.replica import last_snapshot, producer_state, producers
from aegis_cluster.broker.subscriptions import subscription
from aegis_cluster.broker.subscriptions import table as subscription_table
from aegis_cluster.broker.transactions import table as transaction_table
from aegis_cluster.client.publish import partition_queue
from aegis_cluster.client.subscriptions import record_reader
from aegis_cluster.cluster import controller
from aegis_cluster.kafka import leaders
from aegis_cluster.kafka.groups import membership
from aegis_cluster.raft import log as raft_log
from aegis_cluster.testing.knobs import patched
from chaos.age import absences, kafka_users, long_lived, outages, short_lived
from chaos.age.growth import USAGES_MIN

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from contextlib import AbstractContextManager

    from aegis_cluster.engine import StreamingEngine
    from chaos.age.environment import Life

    Visitor = Callable[[StreamingEngine, str, str], Coroutine[Any, Any, None]]
    Outage = Callable[[Life], None]

YOUTH: Final = 4
"""The bursts in which caches and tables fill up, so that nothing is measured."""
KINDS: Final = ("usual", "calm", "stormy", "usual", "usual", "usual", "usual", "long")
"""What the seeds are, in turn.

usual: three nodes, and each outage once.
calm: one node, which never frees memory by giving up a leadership, so the smallest leak shows.
stormy: one node, and an outage before every burst, which shows what outages leave behind.
long: three times as many censuses, which shows slower growth, and an outage without skips.
"""

RESIDENTS: Final = (
    long_lived.Resident,
    long_lived.Member,
    long_lived.Table,
    long_lived.Teller,
    long_lived.Worker,
    long_lived.Processor,
    long_lived.Follower,
    long_lived.Projector,
    long_lived.Connector,
    kafka_users.KafkaMember,
)
VISITORS: Final = (
    short_lived.topic,
    short_lived.producer,
    short_lived.group,
    short_lived.queue,
    short_lived.queue_of_a_topic,
    kafka_users.kafka_producer,
    kafka_users.kafka_group,
)
ABSENCES: Final = (
    absences.Absence,
    absences.Held,
    absences.PutOff,
    absences.GroupAway,
)
OUTAGES: Final = (
    outages.no_majority,
    outages.no_network,
    outages.node_away,
    outages.full_disks,
    outages.no_free_byte,
    outages.few_descriptors,
)


@dataclass(slots=True)
class Plan:
    """The settings of one run; by default, with nobody in it."""

    nodes: int = 3
    bursts: int = YOUTH + USAGES_MIN
    residents: tuple[type[long_lived.Resident], ...] = ()
    visitors: tuple[Visitor, ...] = ()
    absences: tuple[type[absences.Absence], ...] = ()
    outages: dict[int, Outage] = field(default_factory=dict)
    """By the burst that they come before."""


def draw_plan(seed: int) -> Plan:
    """Everybody takes part. The seed chooses the kind of the run, and when its faults come."""
    rng, kind = random.Random(f"old age {seed}"), KINDS[seed % len(KINDS)]
    plan = Plan(residents=RESIDENTS, visitors=VISITORS, absences=ABSENCES)
    later: list[Outage] = [*OUTAGES]
    if kind == "calm":
        plan.nodes, later = 1, [outages.full_disks]
    elif kind == "stormy":
        plan.nodes, later = 1, []
        plan.outages = dict.fromkeys(range(plan.bursts), outages.no_network)
    elif kind == "long":
        plan.bursts += 2 * USAGES_MIN
        later += [*OUTAGES, outages.lived_outage]
    plan.outages.update(zip(rng.sample(range(YOUTH, plan.bursts), len(later)), later, strict=True))
    plan.outages[0] = outages.power_cut
    return plan


def can_lower_limits() -> bool:
    """False with compiled modules, which have their constants built in."""
    return all(
        str(module.__file__).endswith(".py") for module in (raft_log, last_snapshot, producers)
    )


def small_limits(plan: Plan) -> AbstractContextManager[None]:
    """Lower the limits of tables that keep their newest entries, so that they are full in the youth
    of a run, as they are after months of real load. No limit of time is changed."""
    streams = {**(EventStateMachine.__init__.__kwdefaults__ or {}), "remembered": 4}
    return patched(
        [
            (controller, "INTERNAL_PARTITIONS", 3),
            (last_snapshot, "SNAPSHOT_FRAMES", 8),
            (producers, "PRODUCERS_MAX", 2),
            (producer_state, "PRODUCER_WINDOW_BATCHES", 5),
            (partition_queue, "PRODUCER_WINDOW_BATCHES", 5),
            (transaction_table, "OUTCOMES_KEPT", 4),
            (transaction_table, "TOKENS_KEPT", 2),
            (subscription, "SUBSCRIPTION_SESSIONS_KEPT", 2),
            (subscription_table, "SUBSCRIPTIONS_DELETED_KEPT", 1),
            (limits, "CONNECTIONS_MAX", 12 + 2 * len(plan.residents)),
            (limits, "TIMELINE_TERMS_MAX", 1),
            (raft_log, "TAIL_ENTRIES_MIN", 4),
            (record_reader, "REMEMBERED_BYTES_MAX", 1_000),
            (leaders, "LINKS_PER_SHARD", 2),
            (membership, "NAMES_KEPT", 2),
            (deadlines, "STALE_MIN", 0),
            (listeners, "PEERS_MAX", 3),
            (EventStateMachine.__init__, "__kwdefaults__", streams),
        ]
    )
