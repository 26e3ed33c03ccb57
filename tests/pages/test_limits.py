"""The documented limits, and the bounds of what grows with use, match those of the program."""

from __future__ import annotations

import re

import pytest

from aegis_cluster import limits
from aegis_cluster.broker.api.table_sizes import TABLES
from tests.pages.blocks import ROOT

PAGE = (ROOT / "docs/reference/limits.md").read_text("utf-8")
ARCHITECTURE = (ROOT / "docs/internals/architecture.md").read_text("utf-8")
GROWING = ARCHITECTURE.partition("## What grows with use")[2].partition("\n## ")[0]
ROWS = dict(re.findall(r"^\| (?!Limit )(.+?) \| (.+?) \| .+ \|$", PAGE, re.MULTILINE))
BOUNDS = dict(re.findall(r"^\| (.+?) \| (.+?) \|", GROWING, re.MULTILINE))

TOLD = {
    "message size": f"{limits.MESSAGE_BYTES_MAX // limits.MIB} MB",
    "headers per message": limits.RECORD_HEADERS_MAX,
    "JSON nesting depth": limits.PAYLOAD_DEPTH_MAX,
    "topic name": limits.TOPIC_NAME_CHARS_MAX,
    "partitions per topic": limits.TOPIC_PARTITIONS_MAX,
    "sum of a topic's previous partition counts, while their records remain": (
        limits.BOUNDARY_OFFSETS_MAX
    ),
    "replicas per partition": limits.REPLICATION_FACTOR_MAX,
    "producers tracked per partition": limits.PRODUCERS_PER_PARTITION_MAX,
    "members per group": limits.GROUP_MEMBERS_MAX,
    "topics per member": limits.GROUP_TOPICS_MAX,
    "transaction timeout": f"{limits.TRANSACTION_TIMEOUT_MS_MAX // 60_000} minutes",
    "partitions per transaction": limits.TRANSACTION_PARTICIPANTS_MAX,
    "open transactions per partition": limits.OPEN_TRANSACTIONS_PER_PARTITION_MAX,
    "`max_in_flight`": limits.SUBSCRIPTION_IN_FLIGHT_MAX,
    "delivered but unsettled messages": limits.SUBSCRIPTION_UNSETTLED_MAX,
    "parked messages": limits.SUBSCRIPTION_PARKED_MAX,
    "consumers": limits.SUBSCRIPTION_CONSUMERS_MAX,
    "result size": limits.TASK_VALUE_BYTES_MAX,
    "size of a task with a delay, `id` or `unique` name": limits.TASK_VALUE_BYTES_MAX,
    "progress size": f"{limits.TASK_PROGRESS_BYTES_MAX // limits.KIB} KB",
    "functions with their own metrics, per queue": limits.TASK_FUNCTIONS_COUNTED_MAX,
    "[workflow](../guides/workflows.md#limits) history": limits.WORKFLOW_ENTRIES_MAX,
    "unfinished unique tasks per topic": limits.TASK_UNIQUE_NAMES_MAX,
    "awaited tasks per topic": limits.TASKS_WATCHED_MAX,
    "running or retrying tasks per queue": limits.SUBSCRIPTION_UNSETTLED_MAX,
    "starts within the period of `rate_limit_per_key`": limits.SUBSCRIPTION_STARTS_MAX,
    "events per append": limits.EVENTS_PER_APPEND_MAX,
    "streams per append and partition": limits.STREAMS_PER_APPEND_MAX,
    "event stream name": limits.STREAM_NAME_CHARS_MAX,
    "values per window": limits.STREAM_WINDOW_VALUES_MAX,
    "values in one `Collect`": limits.STREAM_COLLECTED_MAX,
    "shards per node": limits.SHARDS_PER_NODE_MAX,
    "public keys per directory": limits.KEYS_PER_LIST_MAX,
    "leases": limits.LEASES_MAX,
    "monitored consumers per topic, excluding groups": limits.REPORTS_OF_ANCHOR_MAX,
}


def test_every_row_of_the_table_of_limits_is_checked() -> None:
    assert sorted(ROWS) == sorted(TOLD)


@pytest.mark.parametrize("what", TOLD)
def test_each_documented_limit_matches_the_program(what: str) -> None:
    limit = TOLD[what]
    wanted = f"{limit:,}" if isinstance(limit, int) else limit
    assert re.match(rf"{wanted}\b", ROWS[what]), ROWS[what]


def test_every_table_with_a_metric_is_listed() -> None:
    assert [table for table in TABLES if f"`{table}`" not in GROWING] == []


@pytest.mark.parametrize(
    ("what", "bound"),
    [
        ("active producers", limits.PRODUCERS_IN_MEMORY_MAX),
        ("reports of consumers", limits.REPORTS_OF_COORDINATOR_MAX * limits.INTERNAL_PARTITIONS),
        ("cached frames", limits.TAIL_CACHE_BYTES // limits.MIB),
        ("connections", limits.CONNECTIONS_MAX),
        ("fetch sessions between requests", limits.FETCH_ITEMS_IDLE_MAX),
        ("Kafka groups with members", limits.KAFKA_GROUPS_MAX),
        ("a client's connections", limits.LINKS_PER_CLIENT_MAX),
    ],
)
def test_a_documented_bound_matches_the_program(what: str, bound: int) -> None:
    assert BOUNDS[what].startswith(f"{bound:,}")
