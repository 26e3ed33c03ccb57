"""Removing a preset leaves what others need, and advice is safe to paste."""

from __future__ import annotations

import random

import pytest

from aegis_cluster.security.acl.advice import grant_for
from aegis_cluster.security.acl.grants import Grant, by_rule, removal, to_record
from aegis_cluster.security.acl.model import Kind, Operation, Permission


def grant(option, value="", **resources):
    pairs = ((kind, name) for kind, names in resources.items() for name in names.split())
    return Grant("ann", option, value, tuple(sorted(pairs)))


WORKER = grant("consumer", topic="a", queue="q", dead_letter="b")
PRESETS = [
    WORKER,
    *(grant("producer", topic=topic) for topic in "ab"),
    *(grant("consumer", topic=topic, group=group) for topic in "ab" for group in "gh"),
    grant("processor", "g", topic="a", output="b"),
    grant("connector", "a", output="b"),
    grant("monitor"),
    grant("operator"),
]


@pytest.mark.parametrize("seed", range(5))
def test_the_acls_are_always_those_of_the_remaining_grants(seed):
    rng, held = random.Random(seed), {grant("allow", "read", topic="a")}
    recorded, rules = set(), {*by_rule(held)}
    for chosen in rng.choices(PRESETS, k=60):
        if chosen in held:
            gone, _, recorded = removal([chosen], recorded, rules)
            rules -= {*gone}
        else:
            recorded |= to_record([chosen], recorded, rules)
            rules |= {*chosen.rules()}
        held ^= {chosen}
        assert rules == {*by_rule(held)}


def test_presets_of_release_0_3_are_recognized_and_removed_whole():
    producer, processor = grant("producer", topic="b"), grant("processor", "p", topic="c")
    rules = {*by_rule([WORKER, producer, processor]), *processor.former_rules()}
    assert rules - {*removal([WORKER, processor], [], rules).gone} == {*producer.rules()}


@pytest.mark.parametrize("groups", [2, 500])
def test_one_group_of_a_preset_is_removed(groups):
    whole = grant("consumer", topic="a", group=" ".join(map(str, range(groups))))
    recorded = to_record([whole], [], [])
    assert all(each.can_be_recorded for each in recorded)
    gone = removal([grant("consumer", topic="a", group="1")], recorded, whole.rules()).gone
    assert gone == grant("allow", "read", group="1").rules()
    assert removal([whole], recorded, whole.rules()).gone == whole.rules()


@pytest.mark.parametrize("name", ["*", "a*", "a`b", "a\nb", "cut…", "", "x" * 600])
def test_no_command_is_advised_for_a_name_that_would_change_its_meaning(name):
    assert grant_for("ann", Permission(Operation.READ, Kind.GROUP, name)) is None
