"""What Apache Kafka has answered in the sessions and the table of rights of `chaos.kafka`.

With these, a simulated gateway is judged without Java. After a change of the sessions or samples,
`python -m tests.kafka.recorded.answers` starts Kafka and records them again.
"""

from __future__ import annotations

import ast
import lzma
import re
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from unittest.mock import patch

from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from aegis_cluster.testing.kafka_broker import kafka_broker
from aegis_cluster.testing.simulator.scheduler import START_MS
from chaos.kafka import topics
from chaos.kafka.pair import Broker, Pair, Parted
from chaos.kafka.rights import table
from chaos.kafka.rights.login import PASSWORD
from chaos.kafka.sessions import SESSIONS

FILE = Path(__file__).with_name("answers.txt.xz")
_SEEDS = dict.fromkeys(SESSIONS, 8) | {"retention": 1, "compaction": 0}
"""Compaction needs records whose times follow the clock."""
PLAYED = [f"{name} {seed}" for name, count in _SEEDS.items() for seed in range(count)]
STALE = "The steps have changed. Run `python -m tests.kafka.recorded.answers`."
_DAY_MS = 86_400_000


@cache
def _lines():
    return dict(
        line.split("\t") for line in lzma.decompress(FILE.read_bytes()).decode().splitlines()
    )


def recorded(name):
    return ast.literal_eval(_lines()[name])


def oldest_and_newest(versions):
    return sorted({versions[0], versions[-1]})


def play(kind, ours, kafka, session, now_ms):
    """Play a session of `PLAYED` with this kind of pair, which is returned."""
    with closing(ours), patch.object(topics, "now_ms", lambda: now_ms), suppress(Parted):
        pair = kind(ours, kafka, session, f"t{PLAYED.index(session)}")
        SESSIONS[session.split()[0]](pair)
    return pair


class _Recording(Pair):
    answers = ()

    def _agreed(self, ours, kafkas):
        self.answers += ((self.steps[-1], kafkas),)
        return super()._agreed(ours, kafkas)


def _record_session(session, ours, theirs):
    """Times and the client's host become those of the simulator."""

    def shifted(match):
        age_ms = now_ms - int(match[0])
        return str(START_MS - age_ms) if abs(age_ms) < _DAY_MS else match[0]

    with closing(Broker(theirs)) as kafka:
        pair = play(_Recording, Broker(ours), kafka, session, now_ms := topics.now_ms())
    return re.sub(r"\b\d{13}\b", shifted, ascii(pair.answers)).replace("127.0.0.1", "test")


def record():
    from chaos.kafka.apache import apache_kafka  # it imports confluent-kafka

    with (
        apache_kafka() as theirs,
        kafka_broker(partitions=4) as ours,
        closing(Broker(theirs)) as kafka,
    ):
        offered = kafka.ask(ApiVersionsRequest(), 0).api_keys
        lines = {"versions": [(api.api_key, api.min_version, api.max_version) for api in offered]}
        lines |= {each: _record_session(each, ours.bootstrap_servers, theirs) for each in PLAYED}
    with apache_kafka((table.ADMIN, PASSWORD)) as theirs:
        rows = table.play(theirs, versions=oldest_and_newest)
        lines["rights"] = ascii([(str(row), row.answer) for row in rows])
    text = "".join(f"{name}\t{line}\n" for name, line in lines.items())
    FILE.write_bytes(lzma.compress(text.encode()))


if __name__ == "__main__":
    record()
