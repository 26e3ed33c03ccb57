"""Members of the share group "g" in a simulated broker."""

from __future__ import annotations

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import share as m
from chaos.kafka.share_member import ShareMember, acquired_in, configure
from tests.kafka import requests

AGAIN = ErrorCode.NOT_COORDINATOR, ErrorCode.COORDINATOR_NOT_AVAILABLE


def set_configs(wire, **configs):
    """Return the code. The names are without `share.`, and have `_` for a dot."""
    named = {f"share.{name.replace('_', '.')}": value for name, value in configs.items()}
    return wire.ask(configure("g", named)).responses[0].error_code


def prepare(wire, partitions=1, topic_configs=None, **configs):
    assert (
        wire.ask(requests.create("t", partitions, configs=topic_configs)).topics[0].error_code == 0
    )
    configs = {"auto_offset_reset": "earliest"} | configs
    wire.wait_until(lambda: set_configs(wire, **configs) == 0, "the group has its configs")


def write(wire, *values, partition=0, topic="t", **options):
    request = requests.produce(topic, requests.batch(*values, **options), partition)
    wire.wait_until(lambda: not requests.produced(wire.ask(request)).error_code, "it is written")


def offsets(wire, topic="t"):
    """Return the start and the lag of each partition."""
    request = m.DescribeShareGroupOffsetsRequest([m.AskedShareGroup("g")])
    (group,) = wire.ask(request).groups
    assert group.error_code == 0
    rows = [row for each in group.topics if each.topic_name == topic for row in each.partitions]
    return [(row.start_offset, row.lag) for row in rows]


def rows_of(response):
    assert response.error_code == 0, response
    return [row for topic in response.responses for row in topic.partitions]


class Member(ShareMember):
    def __init__(self, broker, name="a", topics=("t",), address=None):
        self.wire = broker.wire(address)
        super().__init__(self.wire.ask, "g", name)
        broker.wait_until(lambda: self.beat(topics).error_code not in AGAIN, "it has joined")

    def records(self, said=None, **changes):
        """Return the offset, delivery count and value of what one fetch gets."""
        rows = rows_of(self.fetch(said, **changes))
        assert {(row.error_code, row.acknowledge_error_code) for row in rows} <= {(0, 0)}
        return [record for row in rows for record in acquired_in(row)]

    def take(self, count=500, **changes):
        """Return the delivery count of each offset that one fetch gets."""
        records = self.records(max_records=count, **changes)
        assert None not in [value for *_, value in records]
        return {offset: deliveries for offset, deliveries, _ in records}

    def say(self, kind, *offsets, partition=0, **changes):
        """Acknowledge records, and return the code."""
        said = {self.partitions[partition]: dict.fromkeys(offsets, kind)}
        return rows_of(self.acknowledge(said, **changes))[0].error_code

    def leave(self):
        self.acknowledge(share_session_epoch=-1)
        assert self.beat(member_epoch=-1).error_code == 0
