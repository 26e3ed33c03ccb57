"""The gateway answers as Apache Kafka does, and the comparison finds it if it does not."""

from __future__ import annotations

import shutil
from functools import partial

import pytest

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.groups import HeartbeatResponse
from aegis_cluster.kafka.messages.records import FetchResponse, ListOffsetsResponse
from aegis_cluster.kafka.messages.topics import DescribeConfigsResponse
from chaos.kafka import page, pair
from chaos.kafka.answers import unequal
from chaos.kafka.apache import apache_kafka
from chaos.kafka.differences import meant
from chaos.kafka.pair import Broker
from chaos.kafka.playing import play
from chaos.kafka.rights import table
from chaos.kafka.rights.login import PASSWORD
from chaos.kafka.rights.node import guarded_node
from chaos.kafka.sessions import SESSIONS
from chaos.kafka.wire import Wire
from tests.kafka.clients.programs import Java
from tests.needs import needs
from tests.planted import assert_found

needs_kafka = needs("clients", "Apache Kafka", lambda: shutil.which("java") and Java.JARS)


def test_the_page_is_made_from_the_table():
    text = page.PAGE.read_text(encoding="utf-8")
    assert page.filled(text) == text, "run python -m chaos.kafka.page"
    assert "| `acks=1` |" in text


def test_each_unequal_value_is_named():
    assert list(unequal({"a": [1, {"b": 2}], "c": 0}, {"a": [1, {"b": 3}, 4], "c": 0})) == [
        "/a/1/b is 2 here, 3 in Kafka",
        "/a/2 is absent here, 4 in Kafka",
    ]


@pytest.mark.parametrize(
    "line",
    [
        "produce a batch with garbage: /error_code is NONE here, INVALID_RECORD in Kafka",
        "produce a repeat from 2 batches ago, 1 records: /base_offset is 9 here, 3 in Kafka",
        "fetch t/0 from 0 with {'committed': True}: /stable is 3 here, 0 in Kafka",
        "fetch t/0 from 0 with {}: /answers_of_empty_batches is 1 here, 0 in Kafka",
        "set retention.ms '-2': /error_code is NONE here, INVALID_CONFIG in Kafka",
    ],
)
def test_the_table_excuses_nothing_that_only_looks_like_its_rows(line):
    assert meant(line) is None


def without_aborted_transactions(response):
    if isinstance(response, FetchResponse):
        response.responses[0].partitions[0].aborted_transactions = []


def with_no_offsets_for_times(response):
    for found in response.topics[0].partitions if isinstance(response, ListOffsetsResponse) else ():
        if found.timestamp >= 0:
            found.offset = found.timestamp = -1


def with_old_generations_taken(response):
    if response == HeartbeatResponse(error_code=ErrorCode.ILLEGAL_GENERATION):
        response.error_code = 0


def with_configs_forgotten(response):
    if isinstance(response, DescribeConfigsResponse):
        for config in response.results[0].configs:
            config.config_source = 5


MISTAKES = {
    without_aborted_transactions: ("transactions", "/records/"),
    with_no_offsets_for_times: ("records", "/offset is -1 here"),
    with_old_generations_taken: ("classic-groups", "ILLEGAL_GENERATION in Kafka"),
    with_configs_forgotten: ("configs", "is default here"),
}


def altering(alter):
    def mistake(patch):
        patch.setattr(AlteredWire, "alter", staticmethod(alter))
        patch.setattr(pair, "LAG_S", 1)  # an altered answer never becomes right

    mistake.__name__ = alter.__name__
    return mistake


class AlteredWire(Wire):
    @staticmethod
    def alter(response):
        """A planted mistake replaces this method."""

    def receive(self, request, version=None):
        self.alter(response := super().receive(request, version))
        return response


@pytest.mark.release
@needs_kafka
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kafka", [{"partitions": 4}], indirect=True)
def test_sessions_get_the_answers_of_apache_kafka_and_mistakes_are_found(kafka, monkeypatch):
    """One test, because Kafka takes long to start."""
    ours = kafka.bootstrap_servers
    monkeypatch.setattr(pair, "LAG_S", pair.WAIT_MAX_S)
    with apache_kafka() as theirs:
        for session in SESSIONS:
            for seed in range(1 if session in ("compaction", "retention") else 4):
                outcome = play(session, seed, Broker(ours), Broker(theirs))
                assert outcome.mismatch == "", f"--session {session} --seed {seed}"
                assert len(outcome.steps) > 2

        def is_found(session, says, seed):
            return says in play(session, seed, Broker(ours, AlteredWire), Broker(theirs)).mismatch

        for alter, (session, says) in MISTAKES.items():
            assert_found(altering(alter), partial(is_found, session, says), seeds=range(20))


@pytest.mark.release
@needs_kafka
@pytest.mark.timeout(900)
def test_users_get_the_answers_of_apache_kafka_with_the_same_rules():
    def newest(versions):
        return versions[-1:]

    with guarded_node() as address:
        ours = list(table.play(address, versions=newest))
    with apache_kafka((table.ADMIN, PASSWORD)) as address:
        theirs = list(table.play(address, versions=newest))
    found = list(table.faults(ours, theirs))
    assert not found, "\n".join(found)
    served = next(row for row in ours if row.role.name == "the exact rights" and row.sample.kinds)
    lax = [row._replace(response=served.response) if row.role.lacks else row for row in ours]
    assert any("not as declared" in line for line in table.faults(lax, theirs))
