"""Runs the protocol of each group that has members at this gateway, and stores what it decides.

The idea: one task for each group takes the requests that have arrived, lets the protocol decide,
sends the changed members to the coordinator, and only then gives out the answers. If anything goes
wrong, the task ends and its members are asked to look for their coordinator again. Whichever
gateway they find begins with the stored members.

The rule it protects: no answer leaves before the coordinator has confirmed that this gateway is
still the group's host, and has stored everything that the answer depends on.

The gateway that runs a group is its *host*. The coordinator is the broker that stores the group:
its members, and a heading with the group's own fields. Natives are members that use the cluster's
own protocol, not Kafka's. A ticket is the future of a waiting request.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import uuid
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, cast

import msgspec

from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import NodeId
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.groups.classic import ClassicGroup
from aegis_cluster.kafka.groups.consumer import ConsumerGroup
from aegis_cluster.kafka.groups.protocol import CONSUMER, SHARE, GroupBase
from aegis_cluster.kafka.groups.share import ShareGroup
from aegis_cluster.limits import (
    KAFKA_GROUP_BYTES_MAX,
    KAFKA_GROUP_PACKED_BYTES_MAX,
    KAFKA_GROUPS_MAX,
    KIB,
)
from aegis_cluster.wire.messages.hosted import AskMembers, MembersChange, StoreMembers, Summary

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.kafka.groups.protocol import MemberBase

T = TypeVar("T")
G = TypeVar("G", bound=GroupBase[Any])

_log = logging.getLogger(__name__)

COORDINATOR_TIMEOUT_S: Final = 4.0
"""The longest wait for the coordinator. An election takes less, and clients wait longer."""
RENEW_SHARE: Final = 3
"""The coordinator hears from a host at least so often within a session timeout."""
PACKS_FROM: Final = 16 * KIB
"""A change of this size is compressed."""

_KINDS: Final[dict[str, type[GroupBase[Any]]]] = {CONSUMER: ConsumerGroup, SHARE: ShareGroup}


class _HostRequest(NamedTuple):
    """See `GroupHosts.ask`."""

    step: Callable[[GroupHost, object], Any]
    answer: asyncio.Future[Any]
    is_fenced_later: bool


class GroupHosts:
    """The groups that this gateway runs."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._hosts: dict[str, GroupHost] = {}

    def count(self) -> int:
        return len(self._hosts)

    async def ask(
        self,
        name: str,
        step: Callable[[GroupHost, object], T | None],
        *,
        is_fenced_later: bool = False,
    ) -> T:
        """Return the answer of a group to one request. Raises `Refusal`.

        step: gets the host and a ticket, and returns the answer; None: it follows under the ticket.
        is_fenced_later: the coordinator checks what is done with the answer, so that it need not
            confirm it.
        """
        host = self._hosts.get(name)
        if host is None:
            if len(self._hosts) >= KAFKA_GROUPS_MAX:
                why = f"This node coordinates {KAFKA_GROUPS_MAX} groups with members, the limit."
                raise Refusal(ErrorCode.COORDINATOR_NOT_AVAILABLE, why)
            host = self._hosts[name] = GroupHost(self._gateway, name)
            self._gateway.tasks.start(self._run(host))
        answer: asyncio.Future[T | Refusal] = asyncio.get_running_loop().create_future()
        host.take(_HostRequest(step, answer, is_fenced_later))
        outcome = await answer
        if isinstance(outcome, Refusal):
            raise outcome
        return outcome

    async def _run(self, host: GroupHost) -> None:
        try:
            await host.run()
        except (AegisError, Refusal) as error:
            _log.debug("This gateway releases group %r: %s", host.name, error)
        finally:
            del self._hosts[host.name]
            host.close()


class GroupHost:
    """One group at this gateway, from its stored members on until it is empty or goes elsewhere.

    token: the name of this host at the coordinator.
    numbers: for its commits.
    """

    group: GroupBase[Any]

    def __init__(self, gateway: Gateway, name: str) -> None:
        self.name = name
        self.token = uuid.uuid4().hex
        self.numbers = itertools.count(1)
        self._gateway = gateway
        self._arrived: list[_HostRequest] = []
        self._unanswered: dict[asyncio.Future[Any], None] = {}  # ordered, for repeatable tests
        self._woken = asyncio.Event()
        self._stored: dict[str, tuple[MemberBase | None, int]] = {}
        """Each member as the coordinator has it, and its bytes there."""
        self._renew_at_ms = 0

    @property
    def now_ms(self) -> int:
        return int(self._gateway.cluster.now() * 1000)

    def require_protocol(self, kind: type[G], otherwise: ErrorCode) -> G:
        """Return the group. Raises `Refusal` with this code if it has members of another kind, or
        if it exists and only one of the two kinds is a share group."""
        if self._exists and (kind.kind == SHARE) != (self.group.kind == SHARE):
            what = "a share group" if self.group.kind == SHARE else "a consumer group"
            raise Refusal(otherwise, f"The group is {what}. Delete it, or use another name.")
        if self._natives or (self.group.members and self.group.kind != kind.kind):
            others = "Aegis clients" if self._natives else f"of the {self.group.kind} protocol"
            raise Refusal(otherwise, f"The group's members are {others}. Stop them first.")
        if self.group.kind != kind.kind:
            answers = self.group.answers
            self.group = kind(self.group.heading(), (), self.now_ms)
            self.group.answers = answers
        return cast("G", self.group)

    def take(self, request: _HostRequest) -> None:
        self._arrived.append(request)
        self._unanswered[request.answer] = None
        self._woken.set()

    async def run(self) -> None:
        """Serve the group until it is empty. Raises `AegisError`, `Refusal`."""
        await self._load()
        while True:
            self._woken.clear()  # first, so that a request which arrives during `_keep` wakes us
            arrived = self._arrived
            self._arrived = []
            for request in arrived:
                self._decide(request)
            self.group.tick(self.now_ms)
            answers = self.group.answers
            self.group.answers = []
            change = self._change()
            # Also without a change: another gateway may have become the host in the meantime.
            is_due = bool(answers) or self.now_ms >= self._renew_at_ms
            if change is not None or (self.group.members and is_due):
                await self._keep(change, arrived)
            for ticket, answer in answers:
                self._answer(cast("asyncio.Future[Any]", ticket), answer)
            if not self.group.members and not self._arrived:
                return
            await self._rest()

    def close(self) -> None:
        for ticket in list(self._unanswered):
            self._answer(ticket, Refusal(ErrorCode.NOT_COORDINATOR))

    def _decide(self, request: _HostRequest) -> None:
        try:
            answer = request.step(self, request.answer)
        except Refusal as refusal:
            self.group.answers.append((request.answer, refusal))
            return
        if request.is_fenced_later and self._last_host == self.token:
            self._answer(request.answer, answer)
        elif answer is not None:
            self.group.answers.append((request.answer, answer))

    def _answer(self, ticket: asyncio.Future[Any], answer: object) -> None:
        self._unanswered.pop(ticket, None)
        if not ticket.done():
            ticket.set_result(answer)

    async def _rest(self) -> None:
        until_ms = min(self._renew_at_ms, self.group.due_ms() or self._renew_at_ms)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(1, until_ms - self.now_ms) / 1000):
                await self._woken.wait()

    # ---- what the coordinator stores

    async def _load(self) -> None:
        cluster = self._gateway.cluster
        stored = await ask_coordinator(
            cluster, AskMembers(self.name), cluster.now() + COORDINATOR_TIMEOUT_S
        )
        await self._check_is_ours(stored.coordinator)
        kind = _KINDS.get(Summary.read(stored.heading.state).kind, ClassicGroup)
        self._exists = stored.exists
        self.group = kind(stored.heading, stored.members, self.now_ms)
        self._natives = stored.native_members
        self._heading = stored.heading
        self._last_host = stored.host
        self._revision = stored.revision
        self._stored = {
            row.name: (self.group.members.get(row.name), len(msgspec.msgpack.encode(row)))
            for row in stored.members
        }

    def _change(self) -> MembersChange | None:
        """Return what the coordinator lacks, which counts as stored from now on."""
        group = self.group
        stored = self._stored
        put = tuple(
            group.row_of(member)
            for name, member in group.members.items()
            if name not in stored or stored[name][0] is not member
        )
        dropped = tuple(name for name in stored if name not in group.members)
        heading = group.heading()
        is_same = heading == self._heading and self._last_host == self.token
        if not group.members:  # only the topics of a share group change without members
            is_same = group.kind != SHARE or not group.epoch or heading == self._heading
        if is_same and not (put or dropped):
            return None
        for name in dropped:
            del stored[name]
        for row in put:
            stored[row.name] = group.members[row.name], len(msgspec.msgpack.encode(row))
        self._heading = heading
        self._exists = True
        return MembersChange(heading, put, dropped)

    def _pack(self, change: MembersChange) -> list[bytes]:
        """Return a large change as a compressed message frame, or nothing. Raises `Refusal`."""
        stored = self._stored
        dropped = sum(len(name.encode()) for name in change.dropped)
        size = dropped + sum(size for _, size in stored.values())
        if change.put and size > KAFKA_GROUP_BYTES_MAX:
            raise _too_large(KAFKA_GROUP_BYTES_MAX)
        if dropped + sum(stored[row.name][1] for row in change.put) < PACKS_FROM:
            return []
        packed = change.packed()
        if len(packed) > KAFKA_GROUP_PACKED_BYTES_MAX:
            raise _too_large(KAFKA_GROUP_PACKED_BYTES_MAX, " when it is compressed")
        return [packed]

    async def _keep(self, change: MembersChange | None, causes: list[_HostRequest]) -> None:
        try:
            parts = [] if change is None else self._pack(change)
        except Refusal as refusal:
            for cause in causes:
                self._answer(cause.answer, refusal)
            raise
        cluster = self._gateway.cluster
        members = self.group.members.values()
        timeout_ms = max((member.session_timeout_ms for member in members), default=0)
        self._renew_at_ms = self.now_ms + timeout_ms // RENEW_SHARE
        request = StoreMembers(self.name, self.token, self._last_host, self._revision, change)
        if parts:
            request.change = None
            request.is_packed = True
        kept = await ask_coordinator(
            cluster, request, cluster.now() + COORDINATOR_TIMEOUT_S, parts=parts
        )
        if change is not None:
            self._last_host = self.token
            self._revision = self._revision + 1
        await self._check_is_ours(kept.coordinator)

    async def _check_is_ours(self, coordinator: int) -> None:
        """Raise `Refusal` unless clients are sent here for the groups of this node."""
        gateway = self._gateway
        if coordinator != gateway.node:
            await gateway.brokers.ready()
            if gateway.brokers.of(NodeId(coordinator)).node != gateway.node:
                raise Refusal(ErrorCode.NOT_COORDINATOR, f"Node {coordinator} coordinates it.")


def _too_large(limit: int, when: str = "") -> Refusal:
    why = f"The members' data would take more than {limit} bytes, the limit{when}."
    return Refusal(ErrorCode.GROUP_MAX_SIZE_REACHED, why)
