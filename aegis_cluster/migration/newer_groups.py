"""Reads the groups of Kafka 4 that librdkafka leaves out: share groups, and those of Streams."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.ids import TopicPartition
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.groups import ListGroupsRequest
from aegis_cluster.kafka.messages.share import (
    AskedShareGroup,
    DescribeShareGroupOffsetsRequest,
    ShareGroupDescribeRequest,
)
from aegis_cluster.migration.raw_requests import Brokers, brokers_at
from aegis_cluster.migration.source import SourceGroup

SKIP_GROUPS: Final = "add --skip-check groups if no other group reads these topics"
_WITH_TYPES: Final = 5
"""The first version of `ListGroups` that tells the type of a group."""


async def read_newer_groups(
    address: str, settings: Mapping[str, str], partitions: Collection[TopicPartition]
) -> list[SourceGroup]:
    """Return them. Those of Streams lack their offsets, which are stored as a consumer's are."""
    groups = []
    async with brokers_at(address, settings, "the share groups", SKIP_GROUPS) as brokers:
        for broker in brokers.ids:
            if not await brokers.speaks(broker, ListGroupsRequest, _WITH_TYPES):
                continue
            listed = await brokers.ask(broker, ListGroupsRequest(), _WITH_TYPES)
            _check(listed.error_code, "the groups")
            for group in listed.groups:
                kind = group.group_type.lower()
                if kind == "share":
                    groups.append(await _share_group(brokers, broker, group.group_id, partitions))
                elif kind == "streams":
                    is_idle = group.group_state.lower() in ("empty", "dead")
                    members = [] if is_idle else [("Kafka Streams", ())]
                    groups.append(SourceGroup(group.group_id, {}, members))
    return groups


async def _share_group(
    brokers: Brokers, coordinator: int, name: str, partitions: Collection[TopicPartition]
) -> SourceGroup:
    what = f"the share group {name}"
    if not await brokers.speaks(coordinator, DescribeShareGroupOffsetsRequest, 0):
        raise SourceError(f"This Kafka cannot describe {what}. Upgrade it, or {SKIP_GROUPS}.")
    (described,) = (await brokers.ask(coordinator, ShareGroupDescribeRequest([name]), 1)).groups
    _check(described.error_code, what)
    asked = DescribeShareGroupOffsetsRequest([AskedShareGroup(name)])
    (stored,) = (await brokers.ask(coordinator, asked, 0)).groups
    _check(stored.error_code, what)
    offsets = {}
    for topic in stored.topics:
        for row in topic.partitions:
            if (partition := TopicPartition(topic.topic_name, row.partition_index)) in partitions:
                _check(row.error_code, what)
                if row.start_offset >= 0:
                    offsets[partition] = row.start_offset, ""
    members = [
        (f"{member.client_id}@{member.client_host.lstrip('/')}", member.subscribed_topic_names)
        for member in described.members
    ]
    return SourceGroup(name, offsets, members, is_share=True)


def _check(code: int, what: str) -> None:
    if code in (ErrorCode.GROUP_AUTHORIZATION_FAILED, ErrorCode.TOPIC_AUTHORIZATION_FAILED):
        raise SourceError(f"The login may not describe {what}. Allow that, or {SKIP_GROUPS}.")
    if code:
        raise SourceUnavailable(f"Kafka answers with the error {code} for {what}.")
