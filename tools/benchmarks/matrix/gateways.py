"""HTTP with the standard library's client, and Kafka's port with confluent-kafka."""

from __future__ import annotations

import itertools
import json
import os
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from typing import TYPE_CHECKING, Any

from confluent_kafka import Consumer, Producer, TopicPartition

from tools.benchmarks.matrix.base import QUERY, SQL_COPIES, new_name
from tools.benchmarks.matrix.python import Prepared

if TYPE_CHECKING:
    from tools.benchmarks.matrix.base import Call, Tickets

TIMEOUT_S = 60


class Http(Prepared):
    def __init__(self, address: str, opened: ExitStack) -> None:
        super().__init__(address, opened)
        self._connection = opened.enter_context(self._connect())

    def _connect(self) -> closing[HTTPConnection]:
        return closing(HTTPConnection(os.environ["MATRIX_HTTP"], timeout=TIMEOUT_S))

    def _ask(self, path: str, body: Any = None) -> Any:
        if body is None:
            self._connection.request("GET", path)
        else:
            self._connection.request("POST", path, json.dumps(body).encode())
        return json.load(self._connection.getresponse())

    def publish(self, tickets: Tickets) -> Call:
        path = f"/topics/{self.topic_with([])}/messages"
        return lambda: len(self._ask(path, [{"payload": it} for it in tickets])["receipts"])

    def read(self, tickets: Tickets) -> Call:
        def call() -> int:
            with self._connect() as connection:
                connection.request("GET", f"/topics/{topic}/messages?from=earliest")
                with connection.getresponse() as lines:
                    data = (line[5:] for line in lines if line.startswith(b'data: {"'))
                    return len([*map(json.loads, itertools.islice(data, len(tickets)))])

        topic = self.topic_with(tickets)
        return call

    def append(self, tickets: Tickets) -> Call:
        events = [{"type": "Opened", "data": ticket} for ticket in tickets]
        return lambda: self._ask(f"/topics/events/streams/{new_name()}", events)["version"] + 1

    def load(self, tickets: Tickets) -> Call:
        path = f"/topics/events/streams/{self.stream_with(tickets)}?limit={len(tickets)}"
        return lambda: len(self._ask(path)["events"])

    def sql(self, tickets: Tickets) -> Call:
        body = {"query": QUERY.format(self.topic_with(tickets * SQL_COPIES))}
        return lambda: sum(count for _, count, _ in self._ask("/sql", body)["rows"])


class Kafka(Prepared):
    def __init__(self, address: str, opened: ExitStack) -> None:
        super().__init__(address, opened)
        servers = {"bootstrap.servers": os.environ["MATRIX_KAFKA"]}
        self._producer = Producer({**servers, "enable.idempotence": True})
        # A fetch that still waits would hold up that of the next call.
        consumer = Consumer({**servers, "group.id": new_name(), "fetch.wait.max.ms": 1})
        self._consumer = opened.enter_context(closing(consumer))

    def publish(self, tickets: Tickets) -> Call:
        def call() -> int:
            errors: list[object] = []
            for ticket in tickets:
                value = json.dumps(ticket)
                self._producer.produce(topic, value, on_delivery=lambda e, _: errors.append(e))
            self._producer.flush(TIMEOUT_S)
            return errors.count(None)

        topic = self.topic_with([])
        return call

    def read(self, tickets: Tickets) -> Call:
        def call() -> int:
            self._consumer.assign([TopicPartition(topic, 0, 0)])
            messages = self._consumer.consume(len(tickets), TIMEOUT_S)
            return len([json.loads(message.value() or b"") for message in messages])

        topic = self.topic_with(tickets)
        return call
