"""The table of all measurements: what runs, the limit it is compared with, and its goals.

A `Goal` has a unit, the machine's limit to compare with, a required value and a desired one. A
scenario that runs `apart` gets its own cluster, and runs only if it is named.
"""

from __future__ import annotations

from typing import Final

from aegis_cluster.bench import (
    capture,
    capture_cost,
    clients,
    compaction,
    dashboards,
    data_path,
    events,
    groups,
    idle,
    large_groups,
    machine,
    metadata,
    pipeline,
    quota,
    readers,
    rebuilds,
    returning,
    rules,
    scale,
    start,
    stream,
    streams,
    topologies,
    unused,
)
from aegis_cluster.bench.figures import (
    BEHIND_S,
    CREATE_S,
    ELECTIONS,
    FAILED_TOPICS,
    FSYNC,
    HEALTH_MS,
    IDLE_CPU,
    MB_S,
    MEMORY,
    OF_ALONE,
    P50_MS,
    P99_MS,
    PAGE_S,
    PAUSE_S,
    READY_S,
    RECORDS_S,
    REELECTION_S,
    RSS_MB,
    SETTLED_S,
    SHARE,
    START_S,
    STOP_LONGER_S,
    Goal,
    Scenario,
)  # fmt: skip
from aegis_cluster.client.subscriptions.persistent import Strategy

_ACKNOWLEDGED: Final = {FSYNC: (Goal(RECORDS_S, None, 20_000, 40_000),)}

# fmt: off
GROWTH: Final = (
    Scenario("wide_reader", "one message to a reader of 3,000 partitions", readers.wide_reader, {
        FSYNC: (Goal(readers.OURS, None, 3.0), Goal(readers.LIBRDKAFKA, None, 3.0)),
    }, apart=True, kafka=True),
    Scenario("idle_consumer", "an idle consumer of 1,100 partitions", readers.idle_consumer, {
        FSYNC: (Goal(readers.IDLE, None, 2.0),),
    }, apart=True, kafka=True),
    Scenario("idle_application", "an idle embedded application", idle.idle_application, {
        FSYNC: (Goal(idle.CPU, None, 1.5), *[Goal(idle.WRITTEN, None, 20.0)] * idle.COUNTS_WRITES),
    }, apart=True),
    Scenario("slow_writes", "one message a second beside 3,000 partitions", idle.slow_writes, {
        FSYNC: (Goal(idle.GROWTH, None, 1.2),),
    } if idle.COUNTS_WRITES else {}, apart=True),
    Scenario("clients", "1,000 clients that each write once a second", clients.many_clients, {
        FSYNC: (Goal(clients.GROWTH, None, 3.0),),
    }, apart=True),
    Scenario("compaction", "compaction of 2,000,000 keys", compaction.compaction, {
        FSYNC: (Goal(compaction.GROWTH, None, 12.0),),
    }, apart=True),
    Scenario("streams", "2,000,000 event streams", streams.streams, {
        FSYNC: (Goal(streams.GROWTH, None, 1.3),),
    }, apart=True),
    Scenario("new_topics", "a new topic beside 10,000 partitions", metadata.new_topics, {
        FSYNC: (Goal(metadata.GROWTH, None, 2.0), Goal(FAILED_TOPICS, None, 0.0)),
    }, apart=True, kafka=True),
    Scenario("large_groups", "200 members start on 2,000 partitions", large_groups.large_groups, {
        FSYNC: tuple(Goal(unit, None, 5.0) for unit in large_groups.GROWTH.values()),
    }, apart=True, kafka=True),
    Scenario("returning_node", "a node has missed 600 MB in 120 partitions",
             returning.returning_node, {
        FSYNC: (Goal(returning.READ, None, 1.3),),
    } if returning.COUNTS_READS else {}, apart=True),
    Scenario("unused", "beside 100,000 unused transactional ids, producers and groups",
             unused.beside_unused, {
        FSYNC: (Goal(unused.LATENCY, None, 1.2), Goal(unused.IDLE, None, 1.2)),
    }, apart=True),
    Scenario("rules", "a record under 10,000 ACLs", rules.many_rules, {
        FSYNC: (Goal(rules.SINGLE, None, 1.05), Goal(rules.BATCHES, None, 1.05)),
    }, apart=True, secure=True, kafka=True),
    Scenario("start", "a node with 300 partitions of 5,000 single messages", start.start, {
        FSYNC: (Goal(start.AFTER_STOP, None, 1.5), Goal(start.AFTER_KILL, None, 3.0)),
    }, apart=True),
    Scenario("quota", "a user at a quota of 1 MB/s", quota.at_quota, {
        FSYNC: (Goal(quota.WRITTEN, None), Goal(quota.READ, None), Goal(quota.KEPT, None, 95.0)),
    }, apart=True, secure=True),
    Scenario("dashboards", "5 open dashboards and 5 slow readers", dashboards.dashboards, {
        FSYNC: (
            Goal(dashboards.KEPT, None, 95.0), Goal(HEALTH_MS, None), Goal(PAGE_S, None, 1.0),
        ),
    }, apart=True),
)
"""Scenarios that check that costs grow with the activity, and not with the amount of state."""

SCENARIOS: Final = (
    Scenario("publish_many", "publish_many, 100 B", data_path.publish_many, {
        FSYNC: (Goal(RECORDS_S, machine.RECORDS_TO_DISK, 600_000, 1_000_000),),
        MEMORY: (Goal(RECORDS_S, machine.ENCODE, 1_050_000, 1_500_000),),
    }),
    Scenario("send", "producer.send one by one, 100 B", data_path.send_one_by_one, {
        FSYNC: (Goal(RECORDS_S, machine.ENCODE, 200_000, 350_000),),
        MEMORY: (Goal(RECORDS_S, machine.ENCODE),),
    }),
    Scenario("post", "producer.post one by one, 100 B", data_path.post_one_by_one, {
        FSYNC: (Goal(RECORDS_S, machine.ENCODE, 500_000, 700_000),),
        MEMORY: (Goal(RECORDS_S, machine.ENCODE),),
    }),
    Scenario("large", "publish_many, 1 KB", data_path.publish_large, {
        FSYNC: (Goal(MB_S, machine.PER_REPLICA, 0.6, 0.9, of_limit=True),),
        MEMORY: (Goal(MB_S, machine.PER_REPLICA),),
    }),
    Scenario("read_batches", "read, batches(), 100 B", data_path.read_batches, {
        FSYNC: (Goal(RECORDS_S, machine.DECODE, 1_500_000, 3_000_000),),
    }, data_path.fill),
    Scenario("read_messages", "read, message by message, 100 B", data_path.read_messages, {
        FSYNC: (Goal(RECORDS_S, machine.DECODE, 450_000, 800_000),),
    }, data_path.fill),
    Scenario("latency", "one at a time, 100 B", data_path.one_at_a_time, {
        FSYNC: (
            Goal(P50_MS, machine.ONE_WRITE, 1.2, 0.85),
            Goal(P99_MS, machine.ONE_WRITE, 5.0),
        ),
        MEMORY: (Goal(P50_MS, machine.ROUND_TRIP), Goal(P99_MS, machine.ROUND_TRIP)),
    }),
    Scenario("partitions", "300 partitions, 1 KB batches round-robin", data_path.many_partitions, {
        FSYNC: (Goal(P50_MS, machine.ONE_WRITE, 10.0, 5.0), Goal(P99_MS, machine.ONE_WRITE)),
    }),
    Scenario("exactly_once", "read, send on, commit: 1,000 a transaction", pipeline.exactly_once, {
        FSYNC: (Goal(RECORDS_S, None), Goal(SHARE, None, 50.0, 80.0)),
    }, pipeline.fill),
    Scenario("groups", "10,000 groups, 1,000,000 commits", groups.groups, {
        FSYNC: (
            Goal(RECORDS_S, None),
            Goal(RSS_MB, None, 400.0, 200.0),
            Goal(READY_S, None, 3.0),
        ),
    }, apart=True),
    Scenario("rebalance", "1 to 2 members, 100 partitions", groups.rebalance, {
        FSYNC: (Goal(SETTLED_S, None, 1.0, 0.3), Goal(PAUSE_S, None, 0.5)),
    }),
    Scenario("subscription", "queue, acknowledged", groups.acknowledging(),
             _ACKNOWLEDGED),
    Scenario("subscription_ordered", "the same, in order by key",
             groups.acknowledging(ordered=True), _ACKNOWLEDGED),
    Scenario("subscription_pinned", "the same, keys pinned to consumers",
             groups.acknowledging(strategy=Strategy.PINNED), _ACKNOWLEDGED),
    Scenario("scale", "1,000 partitions x 3 replicas", scale.scale, {
        FSYNC: (
            Goal(CREATE_S, None, 20.0),
            Goal(IDLE_CPU, None, 10.0, 3.0),
            Goal(RSS_MB, None, 400.0, 200.0),
            Goal(READY_S, None, 30.0),
            Goal(REELECTION_S, None, 3.0, 1.0),
        ),
    }, apart=True),
    Scenario("calm", "no fault, all cores busy", scale.calm, {
        FSYNC: (Goal(ELECTIONS, None, 0.0),),
    }, apart=True),
    Scenario("cdc", "PostgreSQL into a feed: a snapshot, changes that wait, single commits",
             capture.capture, {
        FSYNC: (
            Goal(capture.CHANGES_S, None, 15_000.0, 30_000.0),
            Goal(capture.SNAPSHOT_S, None, 40_000.0, 100_000.0),
            Goal(P50_MS, None, 50.0, 20.0),
            Goal(P99_MS, None),
        ),
    }, apart=True),
    Scenario("cdc_cost", "a PostgreSQL that is captured, and the same one alone",
             capture_cost.cost, {
        FSYNC: (
            Goal(OF_ALONE, None, 0.85, 0.95),
            Goal(BEHIND_S, None, 5.0, 1.0),
            Goal(STOP_LONGER_S, None, 1.0, 0.1),
        ),
    }, apart=True),
    Scenario("cdc_tables", "live tables over PostgreSQL, 1,000,000 orders",
             capture.in_checkout("cdc_tables", "live_tables", "live_tables"), {
        FSYNC: (
            Goal(capture.UPDATE, None, 2.0), Goal(capture.MAXIMUM, None, 2.0),
            Goal(capture.MEMORY, None, 1.5), Goal(capture.ONE_USER, None, 1.5),
            Goal(capture.CHANGES_S, None), Goal(P50_MS, None), Goal(capture.QUERY, None),
        ),
    }, apart=True),
    Scenario("cdc_views", "a view in SQL over PostgreSQL, 1,000,000 orders",
             capture.in_checkout("cdc_views", "views", "speed"), {
        FSYNC: (
            Goal(capture.CHANGES_S, None), Goal(capture.CPU_OF_RELEASE, None, 0.2),
            Goal(capture.OF_CONNECTOR, None, 0.75), Goal(capture.RESTART_OF_RELEASE, None, 0.1),
            Goal(capture.LOAD_OF_RELEASE, None, 0.35), Goal(P50_MS, None),
            Goal(capture.QUERY, None, 0.1),
        ),
    }, apart=True),
    Scenario("cdc_views_large", "the same view, 10,000,000 orders",
             capture.in_checkout("cdc_views_large", "views", "growth"), {
        FSYNC: (Goal(capture.CHANGE_BESIDE_MANY, None, 2.0), Goal(capture.PEAK_MB, None, 500.0)),
    }, apart=True),
    Scenario("cdc_views_cost", "the CPU time of aegis view run, 500,000 orders",
             capture.in_checkout("cdc_views_cost", "view_cost", "cost"), {
        FSYNC: (
            Goal(capture.LOAD_CPU_OF_RELEASE, None, 0.5), Goal(capture.WRITING_CPU, None, 10.0),
            Goal(capture.IDLE_QUERIES, None, 0.0),
        ),
    }, apart=True),
    Scenario("cdc_rebuild", "rebuilds of a live table of 100,000 rows", rebuilds.rebuild_tables, {
        FSYNC: tuple(Goal(ratio, None, 1.5) for ratio in rebuilds.RATIOS.values()),
    }, apart=True),
    Scenario("events", "event store, 10 events per stream", events.events, {
        FSYNC: (
            Goal(events.APPENDS_S, None, 3_000.0, 6_000.0),
            Goal(P50_MS, None, 2.0),
            Goal(P99_MS, None),
            Goal(events.EVENTS_S, None, 120_000.0),
            Goal(READY_S, None, 5.0),
        ),
    }, apart=True),
    Scenario("stream", "stream processing, 200 B records, exactly once", stream.stream, {
        FSYNC: (
            Goal(stream.MAP, None, 100_000.0),
            Goal(stream.COUNT, None, 50_000.0),
            Goal(stream.MAP_CLUSTER, None, 50_000.0),
            Goal(stream.COUNT_CLUSTER, None, 25_000.0),
            Goal(stream.RESTORE, None, 200_000.0),
        ),
    }, apart=True),
    Scenario("stream_start", "a processor with 100 repartition topics", topologies.start, {
        FSYNC: (Goal(START_S, None, 30.0),),
    }, apart=True),
    *GROWTH,
)
