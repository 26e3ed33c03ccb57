"""Transactional producers write, commit and abort, in either protocol, beside their zombies."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.kafka.messages import transactions as wire
from aegis_cluster.kafka.messages.records import ProduceRequest
from chaos.kafka import batches, topics
from chaos.kafka.answers import code_name, plain
from chaos.kafka.sessions import offsets

if TYPE_CHECKING:
    from chaos.kafka.pair import Broker, Pair

STEPS: Final = 40
_TIMEOUT_MS: Final = 600_000
_TRANSACTIONS: Final = 1
"""The type of key for their coordinator."""


class Producer:
    """One transactional id. Each broker chooses its producer id and its epochs."""

    def __init__(self, pair: Pair, number: int) -> None:
        """number: also the partition whose offsets it commits."""
        self._pair, self._number, self._name = pair, number, f"{pair.name}-{number}"
        self._is_second = pair.random.random() < 0.5
        """Whether it speaks the second protocol (KIP-890)."""
        self._own: dict[Broker, tuple[int, int]] = {}
        self._fenced: dict[Broker, tuple[int, int]] = {}
        """What an instance from before the last start still uses."""
        self._sequences: Counter[int] = Counter()
        self._added: set[int] = set()
        self.start()

    def _change(self, step: str, call: Any) -> Any:
        protocol = 2 if self._is_second else 1
        return self._pair.change(f"{self._name} of protocol {protocol}: {step}", call)

    def _version(self, kind: Any, first: tuple[int, int], second: int) -> int:
        """first: the versions of the first protocol. second: the one of the second."""
        return second if self._is_second else self._pair.version(kind, *first)

    def start(self) -> None:
        """Start a new instance, which aborts what the old one has left open."""
        request = wire.InitProducerIdRequest(self._name, _TIMEOUT_MS)
        version = self._pair.version(wire.InitProducerIdRequest, most=4)
        self._fenced = dict(self._own)

        def started(broker: Broker) -> Any:
            response = broker.ask(request, version)
            self._own[broker] = response.producer_id, response.producer_epoch
            return code_name(response.error_code)

        self._change(f"start, version {version}", started)
        self._sequences.clear()
        self._settle()

    def _settle(self) -> None:
        """Wait for the markers."""
        self._added.clear()
        self.describe(lambda answer: not answer["transaction_state"].startswith("Prepare"))

    def describe(self, until: Any = lambda _: True) -> None:
        request = wire.DescribeTransactionsRequest([self._name])

        def described(broker: Broker) -> Any:
            (state,) = broker.ask(request).transaction_states
            joined = {topic.topic: sorted(topic.partitions) for topic in state.topics}
            chosen = "producer_id", "producer_epoch", "transaction_start_time_ms", "topics"
            return plain(state, *chosen) | {"partitions": joined.get(self._pair.name)}

        self._pair.read(f"describe {self._name}", described, until)

    def _add(self, who: str, ids: dict[Broker, tuple[int, int]], partition: int) -> None:
        added = [wire.AddPartitionsToTxnTopic(self._pair.name, [partition])]
        version = self._pair.version(wire.AddPartitionsToTxnRequest, most=3)
        self._change(
            f"add partition {partition} as {who}, version {version}",
            lambda broker: plain(
                broker.ask(wire.AddPartitionsToTxnRequest(self._name, *ids[broker], added), version)
            ),
        )

    def _produce(
        self, who: str, ids: dict[Broker, tuple[int, int]], partition: int, records: Any
    ) -> Any:
        version, sequence = self._version(ProduceRequest, (7, 9), 12), self._sequences[partition]

        def produced(broker: Broker) -> Any:
            batch = batches.built(records, writer=batches.Writer(*ids[broker], sequence, True))
            return topics.produce(broker, self._pair.name, partition, batch, version, self._name)

        return self._change(f"produce {len(records)} records to {partition} as {who}", produced)

    def write(self, partition: int, records: list[batches.Record]) -> None:
        if partition not in self._added and not self._is_second:
            self._add("itself", self._own, partition)
        self._added.add(partition)
        if "base_offset" in self._produce("itself", self._own, partition, records):
            self._sequences[partition] += len(records)

    def write_unannounced(self, partition: int, records: list[batches.Record]) -> None:
        if partition not in self._added and not self._is_second:
            self._produce("one that has not added it", self._own, partition, records)

    def _send_offsets(self, who: str, ids: dict[Broker, tuple[int, int]]) -> None:
        pair = self._pair
        offset = wire.TxnOffsetCommitRequestPartition(self._number, pair.random.randrange(100))
        sent = [wire.TxnOffsetCommitRequestTopic(pair.name, [offset])]
        version = self._version(wire.TxnOffsetCommitRequest, (0, 3), 5)

        where = f"{offset.committed_offset} for {offset.partition_index}"

        def add(broker: Broker) -> Any:
            request = wire.AddOffsetsToTxnRequest(self._name, *ids[broker], pair.name)
            return plain(broker.ask(request, version))

        def commit(broker: Broker) -> Any:
            request = wire.TxnOffsetCommitRequest(self._name, pair.name, *ids[broker], topics=sent)
            return plain(broker.ask(request, version))

        if not self._is_second:
            self._change(f"add offsets as {who}, version {version}", add)
        self._change(f"commit {where} as {who}, version {version}", commit)

    def send_offsets(self) -> None:
        self._send_offsets("itself", self._own)

    def _end(self, who: str, ids: dict[Broker, tuple[int, int]], *, commits: bool) -> None:
        version = self._version(wire.EndTxnRequest, (0, 3), 5)

        def ended(broker: Broker) -> Any:
            response = broker.ask(wire.EndTxnRequest(self._name, *ids[broker], commits), version)
            if self._is_second and not response.error_code and ids is self._own:
                self._own[broker] = response.producer_id, response.producer_epoch
                self._sequences.clear()
            return code_name(response.error_code)

        self._change(f"{'commit' if commits else 'abort'} as {who}, version {version}", ended)

    def end(self) -> None:
        """End the transaction, and sometimes send the end again, or its opposite."""
        draw, before = self._pair.random, dict(self._own)
        commits = draw.random() < 0.6
        self._end("itself", self._own, commits=commits)
        self._settle()
        if draw.random() < 0.3 and (before != self._own or not self._is_second):
            if self._is_second and draw.random() < 0.5:
                self.write(0, batches.drawn(draw, topics.now_ms(), keyed=True))
            self._end("a repeat", before, commits=commits == (draw.random() < 0.7))

    def haunt(self, partition: int, records: list[batches.Record]) -> None:
        """Let the instance before this one go on."""
        if ids := self._fenced:
            self._pair.random.choice(
                [
                    partial(self._produce, "a zombie", ids, partition, records),
                    partial(self._add, "a zombie", ids, partition),
                    partial(self._send_offsets, "a zombie", ids),
                    partial(self._end, "a zombie", ids, commits=True),
                ]
            )()


def producers_of(pair: Pair, count: int) -> list[Producer]:
    offsets.find_coordinator(pair)
    offsets.find_coordinator(pair, _TRANSACTIONS)
    return [Producer(pair, number) for number in range(count)]


def play(pair: Pair) -> None:
    draw, now_ms = pair.random, topics.now_ms()
    topics.create(pair, pair.name, 2, {})
    producers = producers_of(pair, 2)
    for _ in range(STEPS):
        producer, partition, committed = draw.choice(producers), draw.randrange(2), draw.random()
        records = batches.drawn(draw, now_ms)
        where = pair, pair.name, partition
        pair.take(
            1,
            {
                partial(producer.write, partition, records): 8,
                partial(producer.write_unannounced, partition, records): 1,
                partial(producer.haunt, partition, records): 2,
                producer.send_offsets: 2,
                producer.end: 5,
                producer.start: 1,
                producer.describe: 1,
                partial(offsets.fetch, pair, stable=committed < 0.5): 2,
                partial(topics.read, *where, 0, committed=committed < 0.7): 3,
                partial(topics.look_up, *where, topics.LATEST, committed=committed < 0.7): 1,
            },
        )
    for partition in range(2):
        end = topics.look_up(pair, pair.name, partition, topics.LATEST)["offset"]
        topics.read(pair, pair.name, partition, draw.randint(0, end), committed=True)
