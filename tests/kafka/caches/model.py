"""A simulated cluster, and beside it what is true of it, in plain lists that nothing caches."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import records, topics
from aegis_cluster.kafka.messages.cluster import FindCoordinatorRequest
from aegis_cluster.security.acl.model import Mode
from chaos.kafka.answers import has_code
from tests.kafka.guarded import GuardedBroker, rule
from tests.kafka.requests import create
from tests.kafka.wire import ask_until

NAMES = ("a", "b")
"""Of topics, and also of groups, so that a right on one kind could be taken for the other."""
USERS = ("ann", "bob")
RIGHTS = [
    f"{user} {right} {name}"
    for user in USERS
    for right in ("read topic", "write topic", "read group")
    for name in NAMES
]
CONFIGS = {"max.message.bytes": "200", "message.timestamp.type": "LogAppendTime"}
ERRORS = set(ErrorCode) - {ErrorCode.NONE}


class Entry(NamedTuple):
    """One offset. value: None for the marker that ends a transaction."""

    value: bytes | None
    is_aborted: bool = False


@dataclass(eq=False)
class Log:
    """open_offsets: those of the open transaction. committed: the offset of each group."""

    log_id: int
    entries: list[Entry] = field(default_factory=list)
    start: int = 0
    open_offsets: list[int] = field(default_factory=list)
    committed: dict[str, int] = field(default_factory=dict)

    def end(self, isolation_level=0):
        return self.open_offsets[0] if isolation_level and self.open_offsets else len(self.entries)

    def values(self, first, end, isolation_level):
        return {
            offset: entry.value
            for offset, entry in enumerate(self.entries[first:end], first)
            if entry.value is not None and not (isolation_level and entry.is_aborted)
        }


@dataclass
class Topic:
    id: bytes
    logs: list[Log] = field(default_factory=list)
    configs: dict[str, str] = field(default_factory=dict)


class Model:
    """Each change goes through any gateway, so the others have to find out by themselves.

    ids: the name of each topic that there has ever been. seen: counts the compared codes.
    """

    def __init__(self, world):
        self.chance = random.Random(world.seed)
        self.world, self.broker = world, GuardedBroker(world)
        self.nodes = [node.number for node in world.nodes]
        self.topics, self.ids, self.seen = {}, {}, Counter()
        self._unnoticed = Counter()
        self.rights, self.mode = set(RIGHTS), Mode.ENFORCE
        self.admins = self.connections("admin")
        for user in USERS:
            self.broker.user(user, "read group all")
        self.broker.change(list(map(rule, RIGHTS)))
        for name in NAMES:
            self._create(name)

    def connections(self, user):
        addresses = zip(self.nodes, self.world.kafka.split(","), strict=True)
        return {node: self.broker.login(user, address) for node, address in addresses}

    def coordinator(self, key, key_type=0):
        request = FindCoordinatorRequest(key, key_type)
        return ask_until(self.admins[1], request, lambda got: not got.error_code, 3).node_id

    # ---- what is true

    def may(self, user, operation, name, kind="topic"):
        enough = ("read", "write") if operation == "describe" else (operation,)
        is_given = any(f"{user} {each} {kind} {name}" in self.rights for each in enough)
        return is_given or user == "admin" or self.mode is not Mode.ENFORCE

    def name_of(self, topic_id):
        return next((name for name, topic in self.topics.items() if topic.id == topic_id), None)

    def log(self, name, number):
        logs = self.topics[name].logs if name in self.topics else []
        return logs[number] if number < len(logs) else None

    def leader(self, log):
        replicas = ((node.number, node.partition(log.log_id)) for node in self.world.nodes)
        return next((number for number, replica in replicas if replica and replica.leads), None)

    def code(self, user, operation, node, name, number):
        """The code for a request about a partition."""
        if not self.may(user, operation, name):
            return ErrorCode.TOPIC_AUTHORIZATION_FAILED
        if (log := self.log(name, number)) is None:
            return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        return ErrorCode.NONE if self.leader(log) == node else ErrorCode.NOT_LEADER_OR_FOLLOWER

    def agrees(self, reported, code, partition):
        """Each gateway may learn of a deletion from one refusal, which clients repeat."""
        if reported == ErrorCode.NOT_LEADER_OR_FOLLOWER != code and self._unnoticed[partition]:
            self._unnoticed[partition] -= 1
            return code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        return reported == code

    def some_partition(self):
        """A name, a number, and a node, which mostly leads that partition."""
        name, number = self.chance.choice(NAMES), self.chance.choice([0, 0, 0, 1, 1, 2])
        log = self.log(name, number)
        is_right = log is not None and self.chance.random() < 0.85
        return name, number, self.leader(log) if is_right else self.chance.choice(self.nodes)

    def some_version(self, kind, least=0, most=99):
        return self.chance.choice([n for n in kind.api.versions if least <= n <= most])

    # ---- changes

    def _change(self, request, version=None, node=None):
        response = self.admins[node or self.chance.choice(self.nodes)].ask(request, version)
        assert not has_code(response, ERRORS), response
        self.broker.sleep(0.1)
        return response

    def _create(self, name):
        (created,) = self._change(create(name, self.chance.randint(1, 2))).topics
        self.topics[name], self.ids[created.topic_id] = Topic(created.topic_id), name
        self._add_logs(name)

    def _add_logs(self, name):
        cluster, logs = self.broker.cluster, self.topics[name].logs
        self.broker.call(cluster.refresh, [name], self.broker.deadline)
        logs += [Log(row.log_id) for row in cluster.metadata.topic(name).partitions[len(logs) :]]

    def make_again(self):
        name = self.chance.choice([name for name in NAMES if name not in self.topics] or NAMES)
        if was_there := self.topics.pop(name, None):
            self._change(topics.DeleteTopicsRequest(topic_names=[name]), 5)
            for number in range(len(was_there.logs)):
                self._unnoticed[name, number] = len(self.nodes) - 1
        if not was_there or self.chance.random() < 0.7:
            self._create(name)

    def grow(self):
        name = self.chance.choice(list(self.topics))
        wanted = topics.CreatePartitionsTopic(name, len(self.topics[name].logs) + 1, None)
        self._change(topics.CreatePartitionsRequest([wanted]))
        self._add_logs(name)

    def configure(self):
        name = self.chance.choice(list(self.topics))
        configs = {key: value for key, value in CONFIGS.items() if self.chance.random() < 0.5}
        listed = [topics.AlterableConfig(*config) for config in configs.items()]
        self._change(topics.AlterConfigsRequest([topics.AlterConfigsResource(2, name, listed)]))
        self.topics[name].configs = configs

    def trim(self):
        name = self.chance.choice(list(self.topics))
        log = self.log(name, 0)
        log.start = self.chance.randint(log.start, log.end(isolation_level=1))
        wanted = records.DeleteRecordsTopic(name, [records.DeleteRecordsPartition(0, log.start)])
        self._change(records.DeleteRecordsRequest([wanted], 5_000), node=self.leader(log))

    def change_leader(self):
        """Of a partition, or of all that a node leads and coordinates."""
        if len(self.nodes) > 1:
            log = self.log(self.chance.choice(list(self.topics)), 0)
            node = self.world.nodes[self.leader(log) - 1]
            is_all = self.chance.random() < 0.5
            for log_id, replica in node.partitions():
                if is_all or log_id == log.log_id:
                    replica.step_aside()
            self.broker.sleep(1)

    def change_rights(self):
        before, self.rights = self.rights, {each for each in RIGHTS if self.chance.random() < 0.65}
        changes = self.rights - before, before - self.rights
        self.broker.change(*([rule(text) for text in sorted(texts)] for texts in changes))

    def change_mode(self):
        self.mode = self.chance.choice(list(Mode)) if self.mode is Mode.ENFORCE else Mode.ENFORCE
        self.broker.set_mode(self.mode)
