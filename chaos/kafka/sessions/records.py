"""Plain, idempotent and faulty producers write to a topic, and readers look at it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.kafka.messages.records import ProduceRequest
from aegis_cluster.kafka.messages.transactions import InitProducerIdRequest
from chaos.kafka import batches, topics
from chaos.kafka.batches import CODECS, FLAWS, Writer

if TYPE_CHECKING:
    from collections.abc import Mapping

    from chaos.kafka.pair import Pair

STEPS: Final = 40
_HOUR_MS: Final = 3_600_000
_CONFIGS: Final[tuple[Mapping[str, str], ...]] = (
    {},
    {},
    {"message.timestamp.type": "LogAppendTime"},
    {"max.message.bytes": "400"},
    {"cleanup.policy": "compact"},
    {"message.timestamp.before.max.ms": str(_HOUR_MS), "message.timestamp.after.max.ms": "0"},
)


class Partition:
    """The first partition of a new topic, and an idempotent producer for it."""

    def __init__(self, pair: Pair, configs: Mapping[str, str]) -> None:
        self.pair, self.topic = pair, pair.name
        self.end = 0
        self.now_ms = topics.now_ms() - 60_000
        """Around this, the next records have their times."""
        self._has_own_times = "message.timestamp.type" not in configs
        self._is_keyed = "compact" in configs.get("cleanup.policy", "")
        topics.create(pair, self.topic, 1, configs)
        request = InitProducerIdRequest(None)
        self._ids = {broker: broker.ask(request).producer_id for broker in pair.brokers}
        self._epoch = self._sequence = 0
        self._stored: list[tuple[list[batches.Record], Writer]] = []

    def _drawn(self) -> list[batches.Record]:
        draw = self.pair.random
        self.now_ms += draw.randrange(15)
        return batches.drawn(draw, self.now_ms, keyed=self._is_keyed and draw.random() < 0.9)

    def send(
        self, what: str, records: list[batches.Record], writer: Writer, flaw: str = ""
    ) -> bool:
        """Write a batch, and return whether it was stored just now."""
        codec, version = self.pair.random.choice(CODECS), self.pair.version(ProduceRequest, 3)

        def batch(producer_id: int) -> bytes:
            sender = writer if writer.epoch < 0 else writer._replace(producer_id=producer_id)
            return FLAWS.get(flaw, bytes)(batches.built(records, codec, sender))

        answer = self.pair.change(
            f"produce {what}, {len(records)} records, codec {codec}, version {version}",
            lambda broker: topics.produce(broker, self.topic, 0, batch(self._ids[broker]), version),
        )
        if is_stored := answer.get("base_offset") == self.end:
            self.end += len(records)
        return bool(is_stored)

    def write(self) -> None:
        self.send("a batch", self._drawn(), Writer())

    def write_flawed(self) -> None:
        flaw = self.pair.random.choice(list(FLAWS))
        self.send(f"a batch with {flaw}", self._drawn(), Writer(), flaw)

    def write_odd_time(self) -> None:
        now_ms, records = self.now_ms, self._drawn()
        times = {
            "in microseconds": now_ms * 1_000,
            "two hours ahead": now_ms + 2 * _HOUR_MS,
            "half an hour ahead": now_ms + _HOUR_MS // 2,
            "two hours ago": now_ms - 2 * _HOUR_MS,
        }
        when = self.pair.random.choice(list(times))
        records[-1] = records[-1]._replace(timestamp=times[when])
        self.send(f"a time {when}", records, Writer())

    def write_idempotently(self) -> None:
        epoch, sequence, draw = self._epoch, self._sequence, self.pair.random
        what, epoch, sequence = draw.choice(
            [
                *[("the next sequence", epoch, sequence)] * 5,
                ("a gap in the sequence", epoch, sequence + 3),
                ("a new epoch", epoch + 1, 0),
                ("a new epoch with a gap", epoch + 1, 2),
                ("an old epoch", max(0, epoch - 1), sequence),
            ]
            if self._stored
            else [("the first sequence", 0, 0)]
        )
        records, writer = self._drawn(), Writer(0, epoch, sequence)
        if self.send(what, records, writer):
            self._epoch, self._sequence = epoch, sequence + len(records)
            self._stored.append((records, writer))

    def write_again(self) -> None:
        if self._stored:
            age = self.pair.random.randrange(len(self._stored))
            self.send(f"a repeat from {age} batches ago", *self._stored[-1 - age])

    def read(self) -> None:
        draw = self.pair.random
        offset = draw.randint(0, self.end + 1)
        topics.read(self.pair, self.topic, 0, offset, committed=draw.random() < 0.5)

    def look_up(self) -> None:
        times = [topics.EARLIEST, topics.LATEST]
        if self._has_own_times:
            times += [topics.NEWEST_TIME, 0, *(self.now_ms - ago for ago in range(-10, 200, 30))]
        topics.look_up(self.pair, self.topic, 0, self.pair.random.choice(times))

    def delete_records(self) -> None:
        topics.delete_records(self.pair, self.topic, 0, self.pair.random.randint(-2, self.end + 1))


def play(pair: Pair) -> None:
    partition = Partition(pair, pair.random.choice(_CONFIGS))
    pair.take(
        STEPS,
        {
            partition.write: 4,
            partition.write_flawed: 4,
            partition.write_odd_time: 1,
            partition.write_idempotently: 6,
            partition.write_again: 2,
            partition.read: 3,
            partition.look_up: 4,
            partition.delete_records: 0.5,
        },
    )
    start = topics.look_up(pair, pair.name, 0, topics.EARLIEST)["offset"]
    topics.read(pair, pair.name, 0, start)
