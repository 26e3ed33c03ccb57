"""What a gateway remembers of nodes, logins, names and share groups equals a plain model."""

from __future__ import annotations

import asyncio
import random
import re
from itertools import product
from types import SimpleNamespace

import pytest

from aegis_cluster.client.admin.acls import AclCache
from aegis_cluster.kafka.groups import membership
from aegis_cluster.kafka.groups.patterns import pattern
from aegis_cluster.kafka.messages import security, share, topics
from aegis_cluster.kafka.messages.cluster import MetadataRequest
from aegis_cluster.kafka.messages.groups import OffsetCommitRequest
from aegis_cluster.kafka.security import sasl
from aegis_cluster.kafka.security.access import Access
from aegis_cluster.kafka.share.acknowledging import ACCEPT, RELEASE
from aegis_cluster.kafka.topic_ids import SUCCESSOR_S
from aegis_cluster.security.acl.model import Caller, Kind, Mode
from aegis_cluster.testing import simulated
from chaos.kafka.rights.login import PASSWORD, upsertion
from chaos.kafka.share_member import acquired_in
from tests.kafka.guarded import rule
from tests.kafka.requests import create
from tests.kafka.share.members import Member, prepare, rows_of, write
from tests.kafka.simulated_broker import SimulatedBroker

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]


def test_brokers_leaders_and_replicas_in_sync_follow_the_nodes():
    with simulated() as world:
        chance, broker = random.Random(0), SimulatedBroker(world)
        wire = broker.wire(world.kafka.split(",")[0])
        wire.ask(create("t", 3))
        broker.engine.publish_many("t", range(9), list("abcdefghi"))
        for node in chance.sample(world.nodes[1:], 2):
            for change in (chance.choice([node.kill, node.lose_power]), node.start):
                change()
                broker.call(asyncio.sleep, 3 if node.up else 7)
                reported, up = (
                    wire.ask(MetadataRequest(None)),
                    [n.number for n in world.nodes if n.up],
                )
                assert [row.node_id for row in reported.brokers] == up
                for log_id, row in enumerate(reported.topics[0].partitions, start=1):
                    leader = world.nodes[row.leader_id - 1].partition(log_id)
                    assert (leader.leads, leader.replica.term) == (True, row.leader_epoch)
                    assert sorted(row.isr_nodes) == up
                    assert row.offline_replicas == ([] if node.up else [node.number])


def is_open(wire):
    try:
        return bool(wire.ask(MetadataRequest([])))
    except ConnectionError:
        return False


def test_a_connection_lasts_as_long_as_the_credential_of_its_login(guarded):
    chance, users, wires = random.Random(0), set(), []
    for _ in range(12):
        name = chance.choice(["ann", "bob"])
        removed = [security.ScramCredentialDeletion(name, 1)] if name in users else []
        guarded.admin.ask(
            security.AlterUserScramCredentialsRequest(removed, [] if removed else [upsertion(name)])
        )
        users ^= {name}
        guarded.sleep(sasl.RECHECK_S + 0.1)
        assert [is_open(wire) for _, wire in wires] == [user in users for user, _ in wires]
        wires = [(user, wire) for user, wire in wires if user in users]
        password = chance.choice([PASSWORD, PASSWORD, "wrong"])
        is_admitted = logs_in(wire := guarded.wire(), name, password, chance.randrange(2))
        assert is_admitted == is_open(wire) == (name in users and password == PASSWORD)
        wires += [(name, wire)] * is_admitted


def logs_in(wire, name, password, version):
    token = f"\0{name}\0{password}".encode()
    wire.ask(security.SaslHandshakeRequest("PLAIN"), version)
    try:
        if version:
            return not wire.ask(security.SaslAuthenticateRequest(token)).error_code
        wire.write(len(token).to_bytes(4) + token)
        return wire.read(4) == bytes(4)
    except ConnectionError:
        return False


def test_each_decision_and_its_report_equal_those_of_a_new_access(guarded):
    def decided(access, kind, name):
        acts.clear()
        return access.may(kind, name), list(acts)

    chance, acts, caller = random.Random(0), [], Caller("ann", "test")
    rules = SimpleNamespace(copy=guarded.call(AclCache, guarded.cluster))
    rules.copy.authorizer.listeners.append(acts.append)
    kept, resources = (
        Access(rules, caller, OffsetCommitRequest),
        list(product((Kind.TOPIC, Kind.GROUP), "ab")),
    )
    for mode in chance.choices([Mode.ENFORCE, *Mode], k=12):
        changed = {rule("ann read {} {}".format(*chance.choice(resources)))}
        guarded.change(list(changed - guarded.rules()), list(changed & guarded.rules()))
        guarded.set_mode(mode)
        guarded.call(rules.copy.refresh, guarded.deadline)
        for resource in resources * 2:
            assert decided(kept, *resource) == decided(kept.like(OffsetCommitRequest), *resource)


def test_an_expression_finds_the_names_of_each_call():
    chance, names = random.Random(0), ["a", "ab", "A", "a-b", "b"]
    for _ in range(200):
        text, some = chance.choice(["a.*", "(?i)a", "a", r"a\b.*"]), chance.sample(names, 3)
        assert pattern(text).among(some) == sorted(filter(re.compile(text).fullmatch, some))


def test_the_newest_names_of_members_count_once_in_their_own_groups(monkeypatch):
    monkeypatch.setattr(membership, "NAMES_KEPT", 3)
    chance, names, given = random.Random(0), membership.NewNames(None), []
    for _ in range(200):
        pair = chance.choice("gh"), chance.choice("abc")
        assert names.take(*pair) == (pair in given)
        if pair in given:
            given.remove(pair)
        else:
            names.give(*pair)
            given = [*given[-2:], pair]


class Sharers:
    """Two members, and the state of each record: its deliveries, and who holds it."""

    def __init__(self, broker, wire, chance):
        self.broker, self.wire, self.chance = broker, wire, chance
        prepare(wire, delivery_count_limit="10", record_lock_duration_ms="60000")
        self.members = [Member(broker, name) for name in "ab"]
        self.values, self.deliveries, self.holders = [], {}, {}

    def write(self, _member):
        self.deliveries[len(self.values)] = 0
        self.values.append(self.chance.randbytes(4))
        write(self.wire, self.values[-1])

    def fetch(self, member):
        member.beat()
        got = [
            record for row in rows_of(member.fetch(max_wait_ms=200)) for record in acquired_in(row)
        ]
        free = [offset for offset in self.deliveries if offset not in self.holders]
        assert bool(got) == bool(free)
        for offset, count, value in got:
            assert offset in free
            assert (count, value) == (self.deliveries[offset] + 1, self.values[offset])
            self.deliveries[offset], self.holders[offset] = count, member

    def settle(self, member):
        if self.holders and member.session_epoch:
            offset, kind = (
                self.chance.choice(list(self.holders)),
                self.chance.choice([ACCEPT, RELEASE]),
            )
            is_own = self.holders[offset] is member
            assert (member.say(kind, offset) == 0) == is_own
            if is_own:
                del self.holders[offset]
            if is_own and kind == ACCEPT:
                del self.deliveries[offset]

    def close(self, member):
        member.fetch(share_session_epoch=-1)
        self.holders = {at: holder for at, holder in self.holders.items() if holder is not member}

    def reset(self, _member):
        for member in self.members:
            member.leave()
        start = self.chance.randint(0, len(self.values))
        starts = [share.ShareStartsOfTopic("t", [share.ShareStart(0, start)])]
        assert not self.wire.ask(share.AlterShareGroupOffsetsRequest("g", starts)).error_code
        self.deliveries, self.holders = dict.fromkeys(range(start, len(self.values)), 0), {}
        for member in self.members:
            member.beat(["t"])

    def make_again(self, _member):
        self.wire.ask(topics.DeleteTopicsRequest(topic_names=["t"]), 5)
        self.wire.ask(create("t"))
        self.values, self.deliveries, self.holders = [], {}, {}
        self.broker.call(asyncio.sleep, 1)
        for member in self.members:
            self.fetch(member)
        self.broker.call(asyncio.sleep, SUCCESSOR_S)


def test_members_of_a_share_group_get_the_records_that_are_free(broker, wire):
    group = Sharers(broker, wire, chance := random.Random(0))
    steps = [group.write, group.fetch, group.settle] * 30
    steps += [group.close, group.reset, group.make_again] * 3
    for step in chance.sample(steps, len(steps)):
        step(chance.choice(group.members))
