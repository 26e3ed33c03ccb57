"""Consumers that keep their connections and sessions, and compare each response with the model."""

from __future__ import annotations

from itertools import groupby

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import records
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from aegis_cluster.kafka.topic_ids import SUCCESSOR_S
from chaos.kafka.topics import take_records
from tests.kafka.caches.model import NAMES

ALL_BYTES = 2**16
"""More than a partition has. All together fit a response."""


def is_news(row):
    return row is not None and bool(row.error_code or row.records)


class Reader:
    """Names all its partitions each time, and is told of all.

    wanted: offset and limit of each partition, whose topic is a name or an id.
    """

    versions = (4, 5, 11, 12, 13)

    def __init__(self, model, user):
        self.model, self.chance, self.user = model, model.chance, user
        self.node = self.chance.choice(model.nodes)
        self.wire = model.broker.login(user, model.world.kafka.split(",")[self.node - 1])
        self.version, self.isolation_level = self.chance.choice(self.versions), 0
        self.wait_ms, self.wanted, self.received = 0, {}, {}
        self._served_from = {}

    def read(self):
        self._change_something()
        for _ in range(2):
            began = self.model.world.now
            rows = self.fetch()
            assert rows.keys() <= self.wanted.keys()
            # A fetch that may wait ends with the first news, and other partitions follow later.
            is_whole = not self.wait_ms or not any(map(is_news, rows.values()))
            for key in self.wanted:
                row = rows.get(key)
                if row is not None:
                    self.received[key] = row
                if (is_whole or is_news(row)) and not self._is_held_back(key[0], began, row):
                    self._check(key, row)

    def _change_something(self):
        chance, was_by_id = self.chance, self.version == 13
        if chance.random() < 0.2:
            self.version = chance.choice(self.versions)
        if chance.random() < 0.25:
            self.isolation_level ^= 1
        if chance.random() < 0.2:
            self.wait_ms = chance.choice([0, 0, 20])
        if not self.wanted or was_by_id != (self.version == 13) or chance.random() < 0.2:
            ids = {name: topic_id for topic_id, name in self.model.ids.items()}
            keys = [(ids[t] if self.version == 13 else t, n) for t in NAMES for n in range(3)]
            chosen = chance.sample(keys, chance.randint(3, 6))
            self.wanted = {key: self.wanted.get(key, (0, ALL_BYTES)) for key in chosen}
        if chance.random() < 0.4:
            key = chance.choice(list(self.wanted))
            offset = chance.randint(0, self.wanted[key][0] + 1)
            self.wanted[key] = (
                chance.choice([offset, self.wanted[key][0]]),
                chance.choice([1, ALL_BYTES, ALL_BYTES]),
            )

    def fetch(self):
        _, rows = self.ask(self.wanted)
        assert list(rows) == list(self.wanted)
        return rows

    def ask(self, wanted, **fields):
        request = records.FetchRequest(-1, self.wait_ms, 1, 2**20, self.isolation_level, **fields)
        for topic, run in groupby(wanted.items(), lambda item: item[0][0]):
            rows = [records.FetchPartition(n, -1, at, -1, -1, most) for (_, n), (at, most) in run]
            if self.version == 13:
                request.topics_by_id += (records.FetchById(topic, rows),)
            else:
                request.topics += (records.FetchTopic(topic, rows),)
        response = self.wire.ask(request, self.version)
        assert not response.error_code
        reported = [(topic.topic, topic.partitions) for topic in response.responses]
        reported += [(topic.topic_id, topic.partitions) for topic in response.responses_by_id]
        rows = {(topic, row.partition_index): row for topic, rows in reported for row in rows}
        return response.session_id, rows

    def _is_held_back(self, topic, began, row):
        """A topic that was made again may be refused for a moment."""
        if list(self.model.ids.values()).count(self.model.name_of(topic)) < 2:
            return False
        until = self._served_from.setdefault(topic, self.model.world.now + SUCCESSOR_S)
        return began < until and row is not None and row.error_code == ErrorCode.UNKNOWN_TOPIC_ID

    def _code(self, topic, number):
        name = self.model.name_of(topic) if self.version == 13 else topic
        if name is None:
            return ErrorCode.UNKNOWN_TOPIC_ID, None
        code = self.model.code(self.user, "read", self.node, name, number)
        log = self.model.log(name, number)
        if not code and not log.start <= self.wanted[topic, number][0] <= log.end():
            code = ErrorCode.OFFSET_OUT_OF_RANGE
        return code, log

    def _check(self, key, row):
        """row: None if the response has none, which says that there is nothing new."""
        (code, log), (offset, most) = self._code(*key), self.wanted[key]
        where = type(self).__name__, self.version, self.isolation_level, key, offset, row
        self.model.seen[code] += 1
        if code == ErrorCode.OFFSET_OUT_OF_RANGE:
            self.wanted[key] = log.start, most
            if offset > log.end() and not is_news(row):
                return  # the leader says so only after it has made sure that it still leads
        assert self.model.agrees(row.error_code if row else ErrorCode.NONE, code, key), (
            code,
            *where,
        )
        if code:
            return
        end, reported, got = log.end(self.isolation_level), self.received[key], {}
        assert (reported.last_stable_offset, reported.high_watermark) == (end, log.end()), where
        assert reported.log_start_offset == (log.start if self.version >= 5 else -1), where
        assert not row or (row.aborted_transactions is None) == (not self.isolation_level), where
        assert not (row and row.aborted_transactions and offset >= end), where
        reached = take_records(row, offset, got)[0] if row else offset
        values = {at: value for at, (_, _, value, _) in got.items()}
        assert values == log.values(offset, reached, self.isolation_level), where
        assert reached <= max(offset, min(end, offset + most)), where
        assert reached > offset or offset >= end or most == 1, where
        self.model.seen["records"] += len(values)
        if self.chance.random() < 0.8:
            self.wanted[key] = reached, most


class Librdkafka(Reader):
    """Begins with another partition each time."""

    versions = (8, 11, 12, 13)

    def __init__(self, model, user):
        super().__init__(model, user)
        self.wire.ask(ApiVersionsRequest("librdkafka", "2.6.0"))

    def fetch(self):
        first = next(iter(self.wanted))
        self.wanted[first] = self.wanted.pop(first)
        return self.ask(self.wanted)[1]


class InSession(Reader):
    """Names only what has changed."""

    versions = (7, 11, 12, 13)
    session_id, epoch, is_by_id = 0, 0, None

    def fetch(self):
        if self.is_by_id != (self.version == 13) or self.chance.random() < 0.05:
            self.is_by_id, self.epoch, self.named = self.version == 13, 0, {}
        field = "topic_id" if self.is_by_id else "topic"
        self.session_id, rows = self.ask(
            {key: asked for key, asked in self.wanted.items() if self.named.get(key) != asked},
            session_id=self.session_id,
            session_epoch=self.epoch,
            forgotten_topics_data=[
                records.ForgottenTopic(partitions=[number], **{field: topic})
                for topic, number in self.named
                if (topic, number) not in self.wanted
            ],
        )
        self.epoch, self.named = self.epoch + 1, dict(self.wanted)
        return rows

    def lend(self):
        """Its session is of no use to another user."""
        if self.epoch:
            request = records.FetchRequest(session_id=self.session_id, session_epoch=self.epoch)
            response = self.model.admins[self.node].ask(request, self.version)
            assert response.error_code == ErrorCode.FETCH_SESSION_ID_NOT_FOUND
