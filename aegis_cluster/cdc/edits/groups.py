"""Keeps the members of a consumer group from reading a feed with different selections.

Each member acknowledges the changes that it leaves out, so the others would never get them. Its
name has a digest of its selection, which any member may see, even without the control topic.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import re
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.basics.fingerprints.walker import VERSION
from aegis_cluster.cdc.control_topic import POLL_S
from aegis_cluster.client.connection.coordinators import describe_group
from aegis_cluster.errors import GroupNotFound

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.messages.groups import MemberState

_NAME: Final = re.compile("member-([0-9a-f]{8})-([0-9a-f]{8})-([0-9a-f]{8})-")


class MemberLabel(NamedTuple):
    """Digests of a selection's values, of its function, and of how that was fingerprinted."""

    values: str
    function: str
    version: str

    @classmethod
    def of(cls, values: object, function: str | None = None) -> MemberLabel:
        return cls(_digest(values), _digest(function), _digest(VERSION))

    @property
    def prefix(self) -> str:
        return f"member-{'-'.join(self)}"

    def conflicts_with(self, member: str) -> bool:
        """Members of earlier releases have no label."""
        if (found := _NAME.match(member)) is None:
            return False
        other = MemberLabel(*found.groups())
        is_comparable = other.version == self.version
        return other.values != self.values or (is_comparable and other.function != self.function)


def _digest(value: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(value), digest_size=4).hexdigest()


async def members_of(engine: StreamingEngine, group: str, feed: str) -> list[MemberState]:
    """Return the members of a group that read a feed."""
    with suppress(GroupNotFound):
        state = await describe_group(engine.cluster, group, engine.deadline(None))
        return [member for member in state.members if feed in member.topics]
    return []


async def has_rival(engine: StreamingEngine, group: str, feed: str, label: MemberLabel) -> bool:
    """Whether a member with another selection seems to be alive."""
    members = await members_of(engine, group, feed)
    return any(member.connected and label.conflicts_with(member.name) for member in members)


async def living_member(
    engine: StreamingEngine, group: str, feed: str, is_meant: Callable[[str], bool]
) -> str | None:
    """Wait until one of some members sends a heartbeat, and return its client. None: all of them
    have left, or their sessions have ended."""
    left: dict[str, int] = {}
    while members := [m for m in await members_of(engine, group, feed) if is_meant(m.name)]:
        for member in members:
            if member.connected and member.ms_left > left.get(member.name, math.inf):
                return member.client
        left = {member.name: member.ms_left for member in members}
        await asyncio.sleep(POLL_S)
    return None
