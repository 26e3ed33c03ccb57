"""Each partition fails at each stage of a growth, and what every call has said is in the log."""

import asyncio
import itertools
from collections import Counter
from contextlib import suppress

import pytest

from aegis_cluster import Message, StreamingEngine
from aegis_cluster.broker.metadata.growth import GrowthAttempts
from aegis_cluster.errors import OutcomeUnknown, PartlyPublished, Refused
from tests.growth.rig import KEYS, TOPIC, by_key, described, in_cluster, read_all

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]

PARTITIONS = 4
TIMEOUT_S = 1.5
AWAY_S = 5


class Reports:
    """What the calls have said about each number. Any other may be stored once."""

    def __init__(self):
        self.stored = {}
        self.refused = set()
        self._numbers = itertools.count()

    def messages(self, writer):
        return [Message(f"{writer}-{key}", next(self._numbers)) for key in KEYS]

    async def send(self, engine):
        messages = self.messages("send")
        outcomes = []
        with suppress(Refused, OutcomeUnknown):  # the end of the block raises a failure again
            async with engine.producer() as producer:
                pending = [await producer.send(TOPIC, it, timeout=TIMEOUT_S) for it in messages]
                outcomes = await asyncio.gather(*pending, return_exceptions=True)
                closed = await asyncio.gather(producer.close(), return_exceptions=True)
                assert closed == [None], "It has raised an error that was awaited."
        for message, outcome in zip(messages, outcomes, strict=False):
            if isinstance(outcome, Refused):
                self.refused.add(message.payload)
            elif not isinstance(outcome, OutcomeUnknown):
                self.stored[message.payload] = outcome.partition, outcome.offset

    async def publish_many(self, engine):
        messages = self.messages("many")
        numbers = [message.payload for message in messages]
        try:
            await engine.publish_many(TOPIC, messages, timeout=TIMEOUT_S)
        except PartlyPublished as error:
            self.refused.update(numbers[position] for position in error.failed)
            left_open = {*error.failed, *error.unknown}
            self.stored |= {n: None for at, n in enumerate(numbers) if at not in left_open}
        except Refused:
            self.refused.update(numbers)
        except OutcomeUnknown:
            return
        else:
            self.stored |= dict.fromkeys(numbers)

    def compare(self, read):
        places = {message.payload: (message.partition, message.offset) for message in read}
        assert max(Counter(message.payload for message in read).values()) == 1
        assert not self.refused & places.keys()
        assert self.stored.keys() <= places.keys()
        assert all(place in (None, places[number]) for number, place in self.stored.items())
        assert all(numbers == sorted(numbers) for numbers in by_key(read).values())


STAGES = {
    "probing": ("_start", 1),
    "fencing": ("_start", 2),
    "finishing": ("_decide", 2),
    "finished": ("_finished", 1),
}
"""The method of the controller that begins a stage, and which call of it."""


def at_stage(monkeypatch, stage, act):
    name, wanted = STAGES[stage]
    method = getattr(GrowthAttempts, name)
    calls = itertools.count(1)

    def act_first(*arguments):
        if next(calls) == wanted:
            act()
        return method(*arguments)

    monkeypatch.setattr(GrowthAttempts, name, act_first)


@pytest.mark.parametrize("fault", ["killed", pytest.param("paused", marks=pytest.mark.release)])
@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize(
    "failing",
    [pytest.param(n, marks=() if n % 2 else pytest.mark.release) for n in range(PARTITIONS)],
)
def test_each_call_reports_what_the_log_has(monkeypatch, failing, stage, fault):
    """The topic has two partitions, and gets two more. Each of four nodes has one of them."""
    reports = Reports()

    async def work(world, engine):
        has_failed = asyncio.Event()
        loop = asyncio.get_running_loop()
        old = [placed.replicas[0].node for placed in (await described(engine)).partitions]
        numbers = [*old, *(node.number for node in world.nodes if node.number not in old)]
        node = world.nodes[numbers[failing] - 1]

        def fail():
            end, resume = (
                (node.kill, node.start) if fault == "killed" else (node.pause, node.resume)
            )
            world.scheduler.after(0, end)
            world.scheduler.after(AWAY_S * 1_000_000, resume)
            loop.call_soon_threadsafe(has_failed.set)

        async def grow():
            async with StreamingEngine.connect(world.bootstrap) as operator:
                try:
                    await operator.alter_topic(TOPIC, partitions=PARTITIONS, timeout=4)
                except Refused:
                    return {2}
                except OutcomeUnknown:
                    return {2, PARTITIONS}
                return {PARTITIONS}

        async def write(call):
            """The engine still hashes by two partitions when the node has failed."""
            await has_failed.wait()
            for _ in range(3):
                await call(engine)

        await reports.publish_many(engine)
        at_stage(monkeypatch, stage, fail)
        counts, *_ = await asyncio.gather(grow(), write(reports.send), write(reports.publish_many))
        await asyncio.sleep(AWAY_S + 3)
        await reports.publish_many(engine)
        assert len((await described(engine)).partitions) in counts
        reports.compare(await read_all(engine))

    in_cluster(work, nodes=PARTITIONS, replication_factor=1)
