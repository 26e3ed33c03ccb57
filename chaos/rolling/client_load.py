"""Clients with every kind of work, which run while an operator does something to their cluster."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster import Offset, StreamingEngine, SubscribeConfig, TopicConfig
from aegis_cluster.errors import AegisError, SubscriptionNotFound
from aegis_cluster.event import EventStore
from aegis_cluster.stream.deployments.application import Application
from chaos.processes.banking import account_topics
from chaos.processes.clients import ClientProcess
from chaos.processes.ending import SETTLE_S, Ending
from chaos.processes.recording import TOPIC, Recorder
from chaos.processes.run import READY_S, broken
from chaos.processes.workloads import key_of
from chaos.rolling.workloads import COUNTER, COUNTS, CREW, EVENTS, PREFIX, STREAMS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from aegis_cluster.ids import TopicPartition
    from chaos.rolling.cluster import RollingCluster
    from chaos.rolling.programs import Program

PARTITIONS: Final = 3


def is_any_behind(*lags: Mapping[TopicPartition, int]) -> bool:
    """Whether any reader has a lag in any partition."""
    return any(left for lag in lags for left in lag.values())


class Stage:
    """The clients of a cluster and their histories. show: called with a line about each step."""

    def __init__(self, cluster: RollingCluster, seed: int, show: Callable[[str], None]) -> None:
        self._cluster, self._seed, self._show = cluster, seed, show
        self._begun = time.monotonic()
        self._clients: list[ClientProcess] = []
        self._recorder = Recorder(cluster.directory, "run")
        self.notes = Recorder(cluster.directory, "run", PREFIX)

    @contextmanager
    def loaded(
        self, programs: Mapping[str, Program], pause_s: float, gap_max_s: float
    ) -> Iterator[None]:
        """Let a client of each program write during the block; then read everything.

        programs: by the client's name. gap_max_s: the time limit for a write.
        """
        self._clients = [self._client(party, programs[party], pause_s) for party in programs]
        with closing(self._recorder), closing(self.notes):
            self.notes.note("limit", gap_s=gap_max_s)
            try:
                asyncio.run(self._create_topics())
                self._recorder.note("topic", partitions=PARTITIONS)
                for client in self._clients:
                    client.start()
                    asyncio.run(self._wait_for_processor())
                self._ending.wait("writes are not acknowledged", ClientProcess.is_writing, READY_S)
                self.notify("clients write")
                yield
                self._ending.stop_writes()
                asyncio.run(self._settle())
                self._ending.finish(account_topics())
                asyncio.run(self._read_the_rest())
            finally:
                for client in self._clients:
                    client.kill()
            self._collect_errors()

    def begin(self, what: str) -> None:
        """Note that the operator begins a step."""
        self.notes.note("turn", what=what)
        self.notify(what)

    @property
    def _ending(self) -> Ending:
        bootstrap = self._cluster.bootstrap
        return Ending(bootstrap, self._clients, self._recorder, self.notify, self.not_healed)

    def _client(self, party: str, program: Program, pause_s: float) -> ClientProcess:
        options = {
            "bootstrap": self._cluster.bootstrap,
            "directory": str(self._cluster.directory),
            "source": str(program.source),
            "partitions": PARTITIONS,
            "pause_s": pause_s,
        }
        return ClientProcess(
            party,
            self._cluster.directory,
            options,
            self._seed,
            environment=program.environment,
            module="chaos.rolling.client",
        )

    async def _create_topics(self) -> None:
        async with StreamingEngine.connect(self._cluster.bootstrap) as engine:
            for name, partitions in {TOPIC: PARTITIONS, COUNTS: 1, **account_topics()}.items():
                await engine.create_topic(name, TopicConfig(partitions=partitions), exist_ok=True)

    async def _wait_for_processor(self) -> None:
        """An upgrade finds its applications running. Of two releases that deploy a new processor at
        the same moment, one would be told that the other has replaced it."""
        async with (
            StreamingEngine.connect(self._cluster.bootstrap) as engine,
            asyncio.timeout(READY_S),
        ):
            while not await Application(engine, COUNTER).workers():  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    # ---- the end

    async def _settle(self) -> None:
        """Wait until the crew and the processor have handled everything, while their clients still
        run.

        Messages that a dead coordinator had delivered are delivered again one `ack_timeout` after
        the last change of coordinators, since a consumer may still hold them.
        """
        try:
            async with (
                StreamingEngine.connect(self._cluster.bootstrap) as engine,
                asyncio.timeout(SETTLE_S),
            ):
                crew, counter = engine.persistent_subscription(TOPIC, CREW), engine.group(COUNTER)
                while True:
                    with suppress(SubscriptionNotFound):  # the crew is still starting
                        if not is_any_behind(await crew.lag(), await counter.lag()):
                            return
                    await asyncio.sleep(0.1)
        except (AegisError, TimeoutError) as error:
            self.not_healed(f"the crew or the processor does not reach the end: {error!r}")

    async def _read_the_rest(self) -> None:
        """Note the stored events and the processor's results, for the checks."""
        numbers = {key_of(number, PARTITIONS): number for number in range(PARTITIONS)}
        counts: defaultdict[int, list[int]] = defaultdict(list)
        try:
            async with (
                StreamingEngine.connect(self._cluster.bootstrap) as engine,
                asyncio.timeout(SETTLE_S),
            ):
                store = EventStore(engine, EVENTS)
                for name in STREAMS:
                    ids = [str(event.event_id) for event in await store.load(name)]
                    self.notes.note("stream", stream=name, ids=ids)
                config = SubscribeConfig(start=Offset.EARLIEST, max_poll_records=5_000)
                async with engine.subscribe(COUNTS, config) as results:
                    while any((await results.lag()).values()):
                        for result in await results.poll(timeout=0.2):
                            counts[numbers[str(result.key)]].append(result.payload)
        except (AegisError, TimeoutError) as error:
            self.not_healed(f"events or results cannot be read: {error!r}")
            return
        self.notes.note("counts", counts=counts)

    def _collect_errors(self) -> None:
        for client in self._clients:
            for error in client.errors:
                self._recorder.note("error", who=client.party, what=error)
        for name, data in self._cluster.directories.items():
            for what in broken(data):
                self._recorder.note("error", who=name, what=what)

    def notify(self, what: str) -> None:
        """Note and show what happens."""
        self._recorder.note("fault", what=what)
        self._show(f"{time.monotonic() - self._begun:6.1f} s  {what}")

    def not_healed(self, what: str) -> None:
        """Note what does not work as it should."""
        self._recorder.note("not_healed", what=what)
        self._show(f"{time.monotonic() - self._begun:6.1f} s  NOT HEALED: {what}")
