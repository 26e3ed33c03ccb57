"""Members that send their requests one by one, so that a test decides on the order."""

from __future__ import annotations

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import groups as m
from tests.kafka.wire import Wire


def version_of(request, wanted: int) -> int:
    """The request's version that is nearest to the wanted one."""
    return min(max(wanted, request.api.versions[0]), request.api.versions[-1])


class Member:
    """A member of a classic group, with its own connection."""

    def __init__(self, address: str, group: str, version: int = 9, connect=Wire, **fields) -> None:
        self.wire, self.group, self.version = connect(address), group, version
        self.name, self.generation = "", -1
        self.fields = {
            "session_timeout_ms": 60_000,
            "rebalance_timeout_ms": 60_000,
            "protocol_type": "connect",
            "protocols": [m.JoinGroupRequestProtocol("sessioned", b"\xff\0data")],
        } | fields

    def ask(self, request):
        return self.wire.ask(request, version_of(request, self.version))

    def move(self, address: str) -> None:
        self.wire.close()
        self.wire = Wire(address)

    def begin_join(self) -> None:
        request = m.JoinGroupRequest(self.group, member_id=self.name, **self.fields)
        if not self.name and self.version >= 4 and request.group_instance_id is None:
            given = self.ask(request)
            assert given.error_code == ErrorCode.MEMBER_ID_REQUIRED
            request.member_id = given.member_id
        self.wire.send(request, self.version)

    def end_join(self) -> m.JoinGroupResponse:
        joined = self.wire.receive(m.JoinGroupRequest(), self.version)
        self.name, self.generation = joined.member_id, joined.generation_id
        return joined

    def join(self) -> m.JoinGroupResponse:
        self.begin_join()
        return self.end_join()

    def sync(self, given: dict[str, bytes] | None = None) -> m.SyncGroupResponse:
        rows = [m.SyncGroupRequestAssignment(*row) for row in (given or {}).items()]
        return self.ask(
            m.SyncGroupRequest(self.group, self.generation, self.name, assignments=rows)
        )

    def heartbeat(self) -> int:
        return self.ask(m.HeartbeatRequest(self.group, self.generation, self.name)).error_code

    def leave(self) -> m.LeaveGroupResponse:
        return self.ask(m.LeaveGroupRequest(self.group, self.name, [m.MemberIdentity(self.name)]))

    def commit(self, topic: str, offset: int, note: str = "", partition: int = 0) -> int:
        rows = [m.OffsetCommitRequestPartition(partition, offset, 7, note)]
        topics = [m.OffsetCommitRequestTopic(topic, rows)]
        done = self.ask(
            m.OffsetCommitRequest(self.group, self.generation, self.name, topics=topics)
        )
        return done.topics[0].partitions[0].error_code

    def fetch(self, topic: str, *, stable: bool = False) -> m.OffsetFetchResponsePartition:
        topics = [m.OffsetFetchRequestTopic(topic, [0])]
        groups = [m.OffsetFetchRequestGroup(self.group, topics=topics)]
        found = self.ask(m.OffsetFetchRequest(self.group, topics, groups, stable))
        return (found.groups[0] if found.groups else found).topics[0].partitions[0]

    def describe(self) -> m.DescribedGroup:
        return self.ask(m.DescribeGroupsRequest([self.group])).groups[0]

    def __enter__(self) -> Member:
        return self

    def __exit__(self, *_) -> None:
        self.wire.close()
