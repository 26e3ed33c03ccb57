"""The table of limits in docs/guarantees.md matches the limits of the program."""

from __future__ import annotations

import re

import pytest

from aegis_cluster import limits
from tests.pages.blocks import ROOT

PAGE = (ROOT / "docs" / "guarantees.md").read_text("utf-8").partition("## Limits")[2]
ROWS = dict(re.findall(r"^\| (.+?) \| (.+?) \| .+ \|$", PAGE, re.MULTILINE)[2:])

TOLD = {
    "message": f"{limits.MESSAGE_BYTES_MAX // limits.MIB} MB",
    "headers of a message": limits.RECORD_HEADERS_MAX,
    "levels of a JSON payload": limits.PAYLOAD_DEPTH_MAX,
    "name of a topic": limits.TOPIC_NAME_CHARS_MAX,
    "partitions of a topic": limits.TOPIC_PARTITIONS_MAX,
    "replicas of a partition": limits.REPLICATION_FACTOR_MAX,
    "producers that a partition remembers": limits.PRODUCERS_PER_PARTITION_MAX,
    "members of a group": limits.GROUP_MEMBERS_MAX,
    "topics of a member": limits.GROUP_TOPICS_MAX,
    "transaction": f"{limits.TRANSACTION_TIMEOUT_MS_MAX // 60_000} minutes",
    "partitions of a transaction": limits.TRANSACTION_PARTICIPANTS_MAX,
    "open transactions of a partition": limits.OPEN_TRANSACTIONS_PER_PARTITION_MAX,
    "messages that a consumer of a persistent subscription holds": (
        limits.SUBSCRIPTION_IN_FLIGHT_MAX
    ),
    "unsettled messages of a persistent subscription": limits.SUBSCRIPTION_UNSETTLED_MAX,
    "parked messages of a persistent subscription": limits.SUBSCRIPTION_PARKED_MAX,
    "consumers of a persistent subscription": limits.SUBSCRIPTION_CONSUMERS_MAX,
    "events of an append": limits.EVENTS_PER_APPEND_MAX,
    "streams of an append to one partition": limits.STREAMS_PER_APPEND_MAX,
    "event streams of a partition": limits.STREAMS_PER_PARTITION_MAX,
    "name of an event stream": limits.STREAM_NAME_CHARS_MAX,
    "values that a window of a processor keeps": limits.STREAM_WINDOW_VALUES_MAX,
    "shards of a node": limits.SHARDS_PER_NODE_MAX,
    "keys in a list": limits.KEYS_PER_LIST_MAX,
    "leases": limits.LEASES_MAX,
}


def test_every_row_of_the_table_of_limits_is_checked() -> None:
    assert sorted(ROWS) == sorted(TOLD)


@pytest.mark.parametrize("what", TOLD)
def test_each_documented_limit_matches_the_program(what: str) -> None:
    limit = TOLD[what]
    wanted = f"{limit:,}" if isinstance(limit, int) else limit
    assert re.match(rf"{wanted}\b", ROWS[what]), ROWS[what]
