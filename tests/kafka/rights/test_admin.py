"""Kafka's requests about ACLs, quotas and users work on the cluster's own tables."""

from __future__ import annotations

import hashlib

import pytest

from aegis_cluster.client.admin.quotas import list_quotas
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import security as s
from aegis_cluster.kafka.security.acls import EACH, MATCH, creation_of
from aegis_cluster.security.acl.model import Effect
from aegis_cluster.wire.messages.quotas import DEFAULT, Entity, Quota
from chaos.kafka.rights.login import upsertion
from tests.kafka.guarded import rule

LITERAL, PREFIXED, TOPIC, READ, DENY = 3, 4, 2, 3, 2
RULES = [
    rule("ann read topic orders"),
    rule("ann all topic ord*"),
    rule("ann write topic *", Effect.DENY, "192.0.2.1"),
    rule("ann read topic orders.eu*"),
    rule("ann read group orders"),
]


def codes(rows):
    return [row.error_code for row in rows]


def test_filters_choose_rules_as_in_kafka(guarded):
    admin = guarded.admin
    assert codes(admin.ask(s.CreateAclsRequest(list(map(creation_of, RULES)))).results) == [0] * 5
    assert guarded.rules() == set(RULES)
    for fields, numbers in (
        ((EACH, None, EACH, "User:ann", None, EACH, EACH), [0, 1, 2, 3, 4]),
        ((TOPIC, "orders", MATCH, "User:ann", None, EACH, EACH), [0, 1, 2]),
        ((EACH, "orders", EACH, None, None, EACH, EACH), [0, 4]),
        ((TOPIC, None, PREFIXED, None, None, EACH, EACH), [1, 3]),
        ((TOPIC, "*", LITERAL, None, "192.0.2.1", EACH, DENY), [2]),
        ((TOPIC, None, MATCH, "User:ann", "*", READ, EACH), [0, 3]),
        ((EACH, None, EACH, "User:*", None, EACH, EACH), []),
    ):
        wanted = [creation_of(RULES[number]) for number in numbers]
        described = admin.ask(s.DescribeAclsRequest(*fields)).resources
        assert sorted(row.resource_name for row in described) == sorted(
            row.resource_name for row in wanted
        )
        (deleted,) = admin.ask(s.DeleteAclsRequest([s.DeleteAclsFilter(*fields)])).filter_results
        assert len(deleted.matching_acls) == len(numbers)
        assert guarded.rules() == set(RULES) - {RULES[number] for number in numbers}
        guarded.change(RULES)


def test_rules_that_kafka_has_no_numbers_for_stay_unseen(guarded):
    guarded.change([rule("ann read queue jobs")])
    fields = EACH, None, EACH, "User:ann", None, EACH, EACH
    assert guarded.admin.ask(s.DescribeAclsRequest(*fields)).resources == []
    guarded.admin.ask(s.DeleteAclsRequest([s.DeleteAclsFilter(*fields)]))
    assert len(guarded.rules()) == 1


def test_a_wrong_acl_is_refused_and_the_others_are_stored(guarded):
    rows = [creation_of(RULES[0]) for _ in range(6)]
    rows[0].operation, rows[1].resource_pattern_type, rows[2].principal = EACH, MATCH, "ann"
    rows[3].resource_name, rows[4].resource_type = "", 4
    answer = guarded.admin.ask(s.CreateAclsRequest(rows))
    assert codes(answer.results) == [ErrorCode.INVALID_REQUEST] * 5 + [0]
    assert guarded.rules() == {RULES[0]}
    assert guarded.admin.ask(s.DescribeAclsRequest()).error_code == ErrorCode.INVALID_REQUEST


def test_rules_can_be_prepared_where_nobody_logs_in(wire):
    assert codes(wire.ask(s.CreateAclsRequest([creation_of(RULES[0])])).results) == [0]
    assert wire.ask(s.DescribeAclsRequest(EACH, None, EACH, None, None, EACH, EACH)).resources
    assert wire.ask(s.SaslHandshakeRequest("PLAIN")).error_code == ErrorCode.ILLEGAL_SASL_STATE


def entry(key="producer_byte_rate", value=1_000.0, remove=False, **names):
    entity = [s.EntityData(kind.replace("_", "-"), name) for kind, name in names.items()]
    return s.AlterEntryData(entity, [s.OpData(key, value, remove)])


def test_quotas_are_set_found_and_removed(guarded):
    def stored():
        return set(guarded.call(list_quotas, guarded.cluster, guarded.deadline))

    admin = guarded.admin
    entries = [
        entry(user=None),
        entry("consumer_byte_rate", user="ann", client_id="a"),
        entry(client_id="a"),
    ]
    assert codes(admin.ask(s.AlterClientQuotasRequest(entries, True)).entries) == [0] * 3
    assert not stored()
    admin.ask(s.AlterClientQuotasRequest(entries))
    assert stored() == {
        Quota(Entity(DEFAULT), 1_000), Quota(Entity("ann", "a"), None, 1_000),
        Quota(Entity(None, "a"), 1_000),
    }  # fmt: skip
    for components, is_strict, numbers in (
        ([], False, [0, 1, 2]),
        ([("user", 1, None)], False, [0]),
        ([("user", 2, None)], False, [0, 1]),
        ([("client-id", 0, "a")], False, [1, 2]),
        ([("client-id", 0, "a")], True, [2]),
        ([("ip", 2, None)], False, []),
    ):
        asked = s.DescribeClientQuotasRequest(
            [s.ComponentData(*row) for row in components], is_strict
        )
        reported = sorted(str(row.entity) for row in admin.ask(asked).entries)
        assert reported == sorted(str(entries[number].entity) for number in numbers)
    for row in entries:
        row.ops[0].remove = True
    admin.ask(s.AlterClientQuotasRequest(entries))
    assert not stored()


def test_a_quota_that_would_not_be_kept_is_refused(wire):
    wrong = [
        entry("request_percentage", user="a"), entry(ip="192.0.2.1"), entry(), entry(user=""),
        entry(user=DEFAULT),
        *(entry(value=value, user=str(value)) for value in (0.0, 1.5, float("nan"), float("inf"))),
    ]  # fmt: skip
    assert set(codes(wire.ask(s.AlterClientQuotasRequest(wrong)).entries)) == {
        ErrorCode.INVALID_REQUEST
    }
    assert wire.ask(s.DescribeClientQuotasRequest()).entries == []


def test_a_user_lives_as_long_as_one_of_its_credentials(guarded):
    def alter(deletions=(), upsertions=()):
        deleted = [s.ScramCredentialDeletion("ann", number) for number in deletions]
        return codes(
            guarded.admin.ask(s.AlterUserScramCredentialsRequest(deleted, upsertions)).results
        )

    long = s.ScramCredentialUpsertion(
        "ann", 2, 4_096, b"s", hashlib.pbkdf2_hmac("sha512", b"pw", b"s", 4_096)
    )
    assert alter(upsertions=[upsertion("ann"), long]) == [0]
    guarded.login("ann")
    assert alter([1]) == [0]
    with pytest.raises((PermissionError, ConnectionError)):
        guarded.login("ann")
    with guarded.wire() as wire:
        wire.ask(s.SaslHandshakeRequest("PLAIN"))
        assert wire.ask(s.SaslAuthenticateRequest(b"\0ann\0pw")).error_code == 0

    assert alter([1, 2]) == [ErrorCode.RESOURCE_NOT_FOUND]
    assert alter([2], [long]) == [ErrorCode.DUPLICATE_RESOURCE]
    assert alter([3]) == [ErrorCode.UNSUPPORTED_SASL_MECHANISM]
    long.iterations = 100_000
    assert alter(upsertions=[long, upsertion("*")]) == [ErrorCode.UNACCEPTABLE_CREDENTIAL] * 2
    assert alter([2]) == [0]
    assert [user.name for user in guarded.call(guarded.cluster.users, None, guarded.deadline)] == [
        "admin"
    ]
