"""The decision by the rules, and the controller's decisions about them."""

from __future__ import annotations

import random
from dataclasses import replace

import msgpack
import pytest

from aegis_cluster import versions
from aegis_cluster.backup.restore.metadata import table_for
from aegis_cluster.cluster import acls
from aegis_cluster.cluster.metadata import CODEC, Finalize, RegisterNode
from aegis_cluster.cluster.metadata_table import MetadataTable, TableLoader
from aegis_cluster.cluster.recovery import new_start
from aegis_cluster.errors import ConfigError, Refused
from aegis_cluster.limits import RULES_AT_ONCE_MAX
from aegis_cluster.security.acl.model import (
    Caller,
    Effect,
    Kind,
    Mode,
    Operation,
    Pattern,
    Permission,
    Rule,
)
from aegis_cluster.security.acl.rules import RuleSet, decide, decide_for_any
from aegis_cluster.wire.descriptions import NodeInfo
from tests.security.acl.cluster import allow, deny
from tests.security.acl.table import need

ANN = Caller("ann", "10.0.0.1")
ADMIN = allow("ann", "alter", "cluster")
LOGINS = acls.KeyUsers({"ann", "bob"}, ANN.host)
NODE = NodeInfo(1, "incarnation", "node-1", "127.0.0.1", 7100, 1, "boot", (), "", "public")


def by_every_rule(rules, caller, wanted):
    """Kafka's decision, without an index."""
    implying = {"describe": {"read", "write", "delete", "alter"}}
    implying["describe_configs"] = {"alter_configs"}
    matching = [
        rule
        for rule in rules
        if rule.principal in ("User:*", f"User:{caller.user}")
        and rule.host in ("*", caller.host)
        and rule.kind == wanted.kind
        and (
            wanted.name.startswith(rule.name)
            if rule.pattern == "prefixed"
            else rule.name in ("*", wanted.name)
        )
    ]
    exact = {"all", wanted.operation}
    denying = [rule for rule in matching if rule.effect == "deny" and rule.operation in exact]
    enough = exact | implying.get(wanted.operation, set())
    allowing = [rule for rule in matching if rule.effect == "allow" and rule.operation in enough]
    return bool(allowing) and not denying, min(denying or allowing, default=None)


def test_the_index_decides_as_a_look_at_every_rule_would_while_rules_come_and_go():
    rng, names = random.Random(1), ["*", "a", "ab", "abc", "b"]
    operations, kinds = list(Operation)[:10], [Kind.TOPIC, Kind.GROUP]
    rules, outcomes = RuleSet(), set()
    for _ in range(400):
        new = Rule(
            rng.choice(["User:ann", "User:bob", "User:*", "Group:ann"]),
            rng.choice([Effect.ALLOW] * 3 + [Effect.DENY]),
            *map(rng.choice, (operations, kinds, names, list(Pattern), ["*", ANN.host, "::1"])),
        )
        rules.change([new], rng.sample(list(rules), len(rules) // 60))
        for name in (*names, "abcd"):
            wanted = Permission(rng.choice(operations[1:]), rng.choice(kinds), name)
            decision = decide(rules, ANN, wanted)
            assert decision == by_every_rule(rules, ANN, wanted)
            outcomes.add((decision.is_allowed, decision.rule is None))
    assert len(outcomes) == 3


@pytest.mark.parametrize(
    ("allowed", "denied", "is_allowed"),
    [
        ("a", "b", True),
        ("a", "a*", False),
        ("ab*", "a*", False),
        ("a*", "ab*", True),
        ("a*", "a", True),
        ("*", "a*", True),
        ("a*", "*", False),
    ],
)
def test_some_topic_may_be_written_unless_all_allowed_are_denied(allowed, denied, is_allowed):
    rules = RuleSet(allow("ann", "write", "topic", allowed) + deny("ann", "write", "topic", denied))
    assert decide_for_any(rules, ANN, Operation.WRITE, Kind.TOPIC).is_allowed is is_allowed


def test_hosts_are_compared_in_any_spelling():
    (rule,) = allow("ann", "read", "topic", "t")
    rules = RuleSet([rule._replace(host="0:0:0:0:0:0:0:1")])
    assert decide(rules, Caller("ann", "::1"), need("read", "topic", "t")).is_allowed
    assert not decide(rules, Caller("ann"), need("read", "topic", "t")).is_allowed


@pytest.mark.parametrize(
    "topic", ["__cluster", "__groups", "__audit", "_schemas", "aegis.cdc", "aegis.cdc-control.shop"]
)
def test_the_clusters_own_topics_need_their_exact_name_or_an_administrator(topic):
    def may_read(rules):
        return decide(RuleSet(rules), ANN, need("read", "topic", topic)).is_allowed

    assert not may_read(
        allow("ann", "all", "topic", "*") + allow("ann", "all", "topic", f"{topic}*")
    )
    assert may_read(allow("ann", "read", "topic", topic))
    assert may_read(ADMIN)
    assert not may_read(ADMIN + deny("ann", "read", "topic", "*"))


def applied(table, command):
    table.apply(table.index + 1, CODEC.decode(CODEC.encode(command)))
    return table


def enforcing(rules):
    table = applied(MetadataTable(), Finalize(versions.NEWEST))
    applied(table, RegisterNode(NODE))
    applied(table, acls.set_mode(table, Mode.AUDIT, LOGINS))
    applied(table, acls.change_rules(table, rules, [], LOGINS))
    return applied(table, acls.set_mode(table, Mode.ENFORCE, LOGINS))


@pytest.mark.parametrize(
    "wrong", [{"name": ""}, {"name": "x" * 513}, {"principal": "ann"}, {"kind": Kind.CLUSTER}]
)
def test_a_malformed_rule_is_refused(wrong):
    (rule,) = allow("ann", "read", "topic", "t")
    with pytest.raises(ConfigError):
        acls.change_rules(enforcing(ADMIN), [rule._replace(**wrong)], [], LOGINS)


@pytest.mark.parametrize(
    "rules",
    [
        allow("ann", "all", "topic", "*"),
        allow("no-key", "all", "cluster"),
        ADMIN + deny("*", "all", "cluster"),
    ],
)
def test_rules_without_an_administrator_are_not_enforced(rules):
    with pytest.raises(Refused, match="no administrator"):
        enforcing(rules)


def test_the_last_administrator_stays_but_can_be_replaced():
    table = enforcing(ADMIN)
    from_here = [rule._replace(host=ANN.host) for rule in deny("ann", "alter", "cluster")]
    for added, removed in (([], ADMIN), (deny("*", "all", "cluster"), []), (from_here, [])):
        with pytest.raises(Refused, match="no administrator"):
            acls.change_rules(table, added, removed, LOGINS)
    assert acls.change_rules(table, allow("bob", "all", "cluster"), ADMIN, LOGINS)


def test_a_cluster_without_keys_enforces_only_if_that_is_confirmed():
    table = applied(MetadataTable(), Finalize(versions.NEWEST))
    with pytest.raises(Refused, match="no keys"):
        acls.set_mode(table, Mode.ENFORCE, None)
    assert acls.set_mode(table, Mode.ENFORCE, None, without_keys=True)


def test_rules_survive_snapshots_restores_and_recoveries():
    many = [allow("bob", "read", "topic", f"t{n}*")[0] for n in range(2 * RULES_AT_ONCE_MAX)]
    table, loader = enforcing(ADMIN + many), TableLoader()
    for chunk in table.slices():
        loader.add(msgpack.unpackb(msgpack.packb(chunk)))
    restored = table_for(table, [replace(NODE, gateway_key="")], None)
    recovered = new_start(table, [], me=NODE.member, given_up=[], now_ms=0)
    for other in (loader.table, restored, recovered):
        assert (other.acls.mode, list(other.acls.rules)) == (Mode.ENFORCE, ADMIN + many)
        assert decide(other.acls.rules, Caller("bob"), need("read", "topic", "t7x")).is_allowed
    assert loader.table.nodes[1].gateway_key == "public"
    assert recovered.acls.version > table.index + 1_000, "gateways drop what was lost"
