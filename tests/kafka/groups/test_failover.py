"""Groups go on when the gateway or the whole node of their coordinator is killed."""

from __future__ import annotations

from functools import partial

import pytest
from confluent_kafka import KafkaException

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import FindCoordinatorRequest
from aegis_cluster.kafka.messages.groups import (
    ListGroupsRequest,
    OffsetFetchRequest,
    OffsetFetchRequestTopic,
)
from aegis_cluster.limits import INTERNAL_PARTITIONS
from aegis_cluster.sync import StreamingEngine
from aegis_cluster.wire.partitioner import partition_for
from tests.gateway_nodes import gateway_nodes
from tests.kafka.groups.members import Member
from tests.kafka.groups.readers import PARTITIONS, Readers, produce
from tests.kafka.wire import Wire
from tests.waiting import wait_until

pytestmark = pytest.mark.processes

NAMES = [f"g{at}" for at in range(99) if partition_for(b"g%d" % at, INTERNAL_PARTITIONS) == 0][:3]
"""Groups with the same coordinator."""


def coordinator(ask: str) -> str:
    with Wire(ask) as wire:
        found = wire.ask(FindCoordinatorRequest(NAMES[0]), 3)
    return "" if found.error_code else f"{found.host}:{found.port}"


def answered(member: Member, ask: str, request) -> int:
    """Return the code of a request that the member's coordinator has answered. As a client does,
    look for the coordinator again whenever it has moved, which it may do at any time."""
    codes = []

    def is_answered() -> bool:
        try:
            member.move(coordinator(ask) or ask)
            codes.append(request())
        except OSError:
            return False
        return codes[-1] != ErrorCode.NOT_COORDINATOR

    wait_until(is_answered, "a coordinator answers")
    return codes[-1]


def enter_generation(member: Member) -> int:
    code = member.join().error_code or member.sync().error_code
    # After a move in the middle of a rebalance, the next coordinator begins that again.
    is_moved = code in (ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.REBALANCE_IN_PROGRESS)
    return ErrorCode.NOT_COORDINATOR if is_moved else code


def committed(member: Member) -> int:
    found = member.wire.ask(
        OffsetFetchRequest(member.group, [OffsetFetchRequestTopic("t", [0])]), 7
    )
    return found.error_code or found.topics[0].partitions[0].committed_offset


def listed_by(addresses: list[str]) -> list[str]:
    listed = []
    for address in addresses:
        with Wire(address) as wire:
            listed += [group.group_id for group in wire.ask(ListGroupsRequest()).groups]
    return sorted(listed)


def place_of_coordinator(addresses: list[str]) -> int:
    """Return the number of its address, once the broker before that one refuses the group."""
    places = []

    def is_known() -> bool:
        if not (found := coordinator(addresses[0])):
            return False
        places.append(addresses.index(found))
        with Member(addresses[places[-1] - 1], NAMES[0]) as astray:
            return astray.heartbeat() == ErrorCode.NOT_COORDINATOR

    wait_until(is_known, "only the coordinator serves the group")
    return places[-1]


def commit(group: Readers) -> None:
    def is_done(consumer) -> bool:
        try:
            consumer.commit(offsets=consumer.position(consumer.assignment()), asynchronous=False)
        except KafkaException:
            return False
        return True

    group.poll_until(lambda: all(map(is_done, group.owned)), "all have committed")


@pytest.mark.release
def test_members_keep_their_partitions_and_an_old_generation_stays_fenced(tmp_path):
    with gateway_nodes(tmp_path, 'kafka = "{address}"\n', nodes=3) as cluster:
        servers = ",".join(cluster.addresses)
        with StreamingEngine.connect(cluster.bootstrap) as engine:
            engine.create_topic("t", partitions=PARTITIONS)
        with (
            Readers(servers, NAMES[1], "cooperative") as classic,
            Readers(servers, NAMES[2], "consumer") as modern,
            Member(cluster.addresses[0], NAMES[0], version=3) as member,
        ):
            for group in (classic, modern):
                group.add("t"), group.add("t")
            for group in (classic, modern):
                group.share(2, 2)
            produce(servers, "t", range(20))  # only now, so that no record is read by two members
            for group in (classic, modern):
                group.read(range(20))
                commit(group)
                group.values, group.revoked = [], 0
            for _generation in range(2):
                assert (
                    answered(member, cluster.addresses[0], partial(enter_generation, member)) == 0
                )
            wait_until(lambda: listed_by(cluster.addresses) == sorted(NAMES), "each is listed once")

            for turn, victim in enumerate(["gateway", "node"], start=1):
                at = place_of_coordinator(cluster.addresses)
                node, other = f"node-{at + 1}", cluster.addresses[at - 1]
                if victim == "node":
                    cluster.run("cluster", "kill", node)
                else:
                    processes = cluster.processes(node)
                    next(
                        process
                        for process in processes
                        if "aegis_cluster.kafka" in process.cmdline()
                    ).kill()
                ask = partial(answered, member, other)
                assert ask(member.heartbeat) == ask(partial(member.commit, "t", turn)) == 0
                member.generation -= 1
                assert ask(partial(member.commit, "t", 0)) == ErrorCode.ILLEGAL_GENERATION
                member.generation += 1
                assert ask(partial(committed, member)) == turn

                produce(servers, "t", range(20 * turn, 20 * turn + 20))
                for group in (classic, modern):
                    group.read(range(20, 20 * turn + 20))
                    commit(group)
                    assert (sorted(group.values), group.revoked) == (
                        list(range(20, 20 * turn + 20)),
                        0,
                    )
            for group in (classic, modern):
                group.remove(next(iter(group.owned)))
                group.share(4)
