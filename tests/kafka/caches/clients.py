"""Producers, tools and group members that keep their connections, and compare with the model."""

from __future__ import annotations

import re

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.groups.topics import FRESH_S
from aegis_cluster.kafka.messages import cluster, groups, records, transactions
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from tests.kafka.caches.model import NAMES, USERS, Entry
from tests.kafka.requests import batch, offset_at, produce, produced
from tests.kafka.wire import ask_until

PASSING = (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)


def is_served(response):
    return not response.error_code


class User:
    def __init__(self, model, name):
        self.model, self.chance, self.name = model, model.chance, name
        self.wires = model.connections(name)
        self._to_repeat = {}
        """As in real clients, a batch that has failed for a passing reason comes again first."""

    def write(self):
        model, value = self.model, self.chance.randbytes(self.chance.choice([4, 4, 300]))
        place = name, number, node = model.some_partition()
        value, packed = self._to_repeat.get(place) or (value, batch(value))
        version = model.some_version(records.ProduceRequest, 3)
        response = self.wires[node].ask(produce(name, packed, number), version)
        row, log = produced(response), model.log(name, number)
        if row.error_code in PASSING:
            self._to_repeat[place] = value, packed
        elif not row.error_code:
            self._to_repeat.pop(place, None)
        code = model.code(self.name, "write", node, name, number)
        configs = model.topics[name].configs if log and model.may(self.name, "write", name) else {}
        if len(value) > int(configs.get("max.message.bytes", 999)):
            code = ErrorCode.MESSAGE_TOO_LARGE
        model.seen[code] += 1
        assert (response.responses[0].name, row.index) == (name, number)
        assert model.agrees(row.error_code, code, (name, number)), (code, row)
        if not code:
            assert row.base_offset == log.end()
            assert (row.log_append_time_ms >= 0) == ("message.timestamp.type" in configs)
            log.entries.append(Entry(value))

    def look_up(self):
        model, (name, number, node) = self.model, self.model.some_partition()
        is_start, log = self.chance.random() < 0.3, model.log(name, number)
        request = offset_at(name, -2 if is_start else -1, number)
        request.isolation_level = self.chance.randrange(2)
        response = self.wires[node].ask(request, model.some_version(type(request), 2))
        (row,) = response.topics[0].partitions
        code = model.code(self.name, "describe", node, name, number)
        assert model.agrees(row.error_code, code, (name, number)), (code, row)
        if not row.error_code:
            assert row.offset == (log.start if is_start else log.end(request.isolation_level))

    def describe(self):
        model = self.model
        by_name = [cluster.MetadataRequestTopic(name=name) for name in NAMES]
        by_id = [cluster.MetadataRequestTopic(topic_id, None) for topic_id in model.ids]
        request = cluster.MetadataRequest(self.chance.choice([None, by_name, by_id]), False)
        response = self.wires[self.chance.choice(model.nodes)].ask(request)
        assert [broker.node_id for broker in response.brokers] == model.nodes
        reported = {
            topic.name: (
                topic.topic_id,
                [(p.leader_id, sorted(p.isr_nodes)) for p in topic.partitions],
            )
            for topic in response.topics
            if is_served(topic) and not topic.is_internal
        }
        assert reported == {
            name: (topic.id, [(model.leader(log), model.nodes) for log in topic.logs])
            for name, topic in model.topics.items()
            if model.may(self.name, "describe", name)
        }

    def commit(self):
        model, group, offset = self.model, self.chance.choice(NAMES), self.chance.randrange(99)
        name, number, _ = model.some_partition()
        node, log = model.coordinator(group), model.log(name, number)
        rows = [groups.OffsetCommitRequestPartition(number, offset)]
        request = groups.OffsetCommitRequest(
            group, topics=[groups.OffsetCommitRequestTopic(name, rows)]
        )
        code = self.wires[node].ask(request).topics[0].partitions[0].error_code
        if not model.may(self.name, "read", group, "group"):
            assert code == ErrorCode.GROUP_AUTHORIZATION_FAILED
        else:
            assert code == model.code(self.name, "read", log and model.leader(log), name, number)
        if not code:
            log.committed[group] = offset
        stored = model.admins[node].ask(groups.OffsetFetchRequest(group, None), 7).topics
        assert {
            (t.name, p.partition_index): p.committed_offset for t in stored for p in t.partitions
        } == {
            (name, number): log.committed[group]
            for name, topic in model.topics.items()
            for number, log in enumerate(topic.logs)
            if group in log.committed
        }


class Transactions:
    """A producer of the second protocol. logs: those of its open transaction."""

    def __init__(self, model):
        self.model, self.logs = model, {}
        self._ask(transactions.InitProducerIdRequest("t", 600_000))

    def _ask(self, request):
        response = ask_until(self.model.admins[self.model.coordinator("t", 1)], request, is_served)
        self.own = {"producer_id": response.producer_id, "producer_epoch": response.producer_epoch}

    def write(self):
        name, number, _ = self.model.some_partition()
        if log := self.model.log(name, number):
            value, sequence = self.model.chance.randbytes(4), len(log.open_offsets)
            data = batch(value, base_sequence=sequence, attributes=TRANSACTIONAL_BIT, **self.own)
            request = produce(name, data, number)
            request.transactional_id = "t"
            leader = self.model.admins[self.model.leader(log)]
            row = produced(leader.ask(request))
            if "has more partitions now" in (row.error_message or ""):  # once for each growth
                row = produced(leader.ask(request))
            assert (row.error_code, row.base_offset) == (0, log.end()), row
            self.logs[log] = None
            log.open_offsets.append(log.end())
            log.entries.append(Entry(value))

    def end(self):
        if not self.logs:
            return
        aborts = self.model.chance.random() < 0.5
        self._ask(transactions.EndTxnRequest("t", committed=not aborts, **self.own))
        self.model.broker.sleep(0.3)  # for the markers
        for log in self.logs:
            for offset in log.open_offsets:
                log.entries[offset] = log.entries[offset]._replace(is_aborted=aborts)
            log.entries.append(Entry(None))
            log.open_offsets = []
        self.logs = {}


class Group:
    """A group of KIP-848, in which each user follows a regular expression."""

    def __init__(self, model, users):
        self.model, self.users = model, users
        self.beats = {
            name: groups.ConsumerGroupHeartbeatRequest(
                "all", name, 0, None, None, 60_000, [], "[ab]", None, []
            )
            for name in USERS
        }

    def _beat(self, user, node):
        request = self.beats[user.name]
        response = ask_until(
            user.wires[node], request, lambda got: got.error_code != ErrorCode.NOT_COORDINATOR
        )
        assert is_served(response), response
        request.member_epoch = response.member_epoch
        request.topic_partitions = response.assignment.topic_partitions

    def settle(self):
        model, owned, followed = self.model, [], set()
        if model.chance.random() < 0.3:
            self.beats["ann"].subscribed_topic_regex = model.chance.choice(
                ["a", "[ab]", "B", "(?i)B"]
            )
        model.broker.sleep(FRESH_S)
        node = model.coordinator("all")
        for user in self.users * 4:
            self._beat(user, node)
        for user, beat in self.beats.items():
            reported = [(row.topic_id, n) for row in beat.topic_partitions for n in row.partitions]
            matching = {
                (topic.id, number)
                for name, topic in model.topics.items()
                if re.fullmatch(beat.subscribed_topic_regex, name)
                and model.may(user, "describe", name)
                for number in range(len(topic.logs))
            }
            assert matching.issuperset(reported)
            owned, followed = owned + reported, followed | matching
        assert sorted(owned) == sorted(followed)
