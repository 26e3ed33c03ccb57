"""One run: a cluster of the old release, clients of both releases, and one restart after another.

The idea: it uses an operator's commands, and makes the same checks before the next restart.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster import Offset, StreamingEngine, SubscribeConfig, TopicConfig, versions
from aegis_cluster.errors import AegisError, UnsupportedVersion
from aegis_cluster.event import EventStore
from aegis_cluster.node.identity import read_identity
from aegis_cluster.storage.inspect.read_only import ReadOnlyDisk
from chaos.processes.banking import account_topics
from chaos.processes.clients import ClientProcess
from chaos.processes.ending import SETTLE_S, Ending
from chaos.processes.recording import TOPIC, Recorder
from chaos.processes.run import READY_S, broken
from chaos.processes.workloads import key_of
from chaos.rolling.checks import GAP_MAX_S, Rolled, judge_all
from chaos.rolling.cluster import RollingCluster, started
from chaos.rolling.greeting import answer_to, greeting_of
from chaos.rolling.programs import TODAY, CommandFailed
from chaos.rolling.workloads import COUNTER, COUNTS, CREW, EVENTS, PREFIX, STREAMS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from aegis_cluster.ids import TopicPartition
    from chaos.processes.checks import Judgement
    from chaos.rolling.programs import Program
    from chaos.rolling.schedule import Turn

PARTITIONS: Final = 3


@dataclass(frozen=True, slots=True)
class Run:
    """Carries out a schedule in a new directory. tell: called with a line about each step.

    gap_max_s: the time limit for a write, even during restarts. keys: all links are encrypted.
    old_client: the program of the older clients, if it is not that of the old nodes.
    """

    seed: int
    turns: Sequence[Turn]
    old: Program
    directory: Path
    tell: Callable[[str], None]
    pause_s: float = 0.1
    gap_max_s: float = GAP_MAX_S
    keys: bool = False
    old_client: Program | None = None

    def run(self) -> tuple[Rolled, list[Judgement]]:
        """Run everything; return what was seen and the results of the checks."""
        self.directory.mkdir(parents=True)
        recorder = Recorder(self.directory, "run")
        notes = Recorder(self.directory, "run", PREFIX)
        notes.note("limit", gap_s=self.gap_max_s)
        try:
            with started(self.directory, self.old, self.keys) as cluster:
                _Stage(self, cluster, recorder, notes).play()
        finally:
            recorder.close()
            notes.close()
        return judge_all(self.directory)


def is_any_behind(*lags: Mapping[TopicPartition, int]) -> bool:
    """Whether any reader has a lag in any partition."""
    return any(left for lag in lags for left in lag.values())


class _Stage:
    """Everything that exists during a run."""

    def __init__(
        self, run: Run, cluster: RollingCluster, recorder: Recorder, notes: Recorder
    ) -> None:
        self._run = run
        self._cluster = cluster
        self._recorder = recorder
        self._notes = notes
        self._begun = time.monotonic()
        older = run.old_client or run.old
        self._clients = [self._client("client-a", older), self._client("client-b", TODAY)]
        self._ending = Ending(
            cluster.bootstrap, self._clients, recorder, self._tell, self._not_healed
        )

    def _client(self, party: str, program: Program) -> ClientProcess:
        options = {
            "bootstrap": self._cluster.bootstrap,
            "directory": str(self._run.directory),
            "source": str(program.source),
            "partitions": PARTITIONS,
            "pause_s": self._run.pause_s,
        }
        return ClientProcess(
            party,
            self._run.directory,
            options,
            self._run.seed,
            environment=program.environment,
            module="chaos.rolling.client",
        )

    def play(self) -> None:
        """Run from the first write to the last read."""
        try:
            asyncio.run(self._create_topics())
            self._recorder.note("topic", partitions=PARTITIONS)
            for client in self._clients:
                client.start()
            self._ending.wait("writes are not acknowledged", ClientProcess.is_writing, READY_S)
            self._tell("clients of both releases write")
            for turn in self._run.turns:
                self._take(turn)
            if all(runs == TODAY.version for runs in self._cluster.versions().values()):
                self._finalize()
            self._ending.stop_writes()
            asyncio.run(self._settle())
            self._ending.finish(account_topics())
            asyncio.run(self._read_the_rest())
        finally:
            for client in self._clients:
                client.kill()
        self._collect_errors()

    async def _create_topics(self) -> None:
        async with StreamingEngine.connect(self._cluster.bootstrap) as engine:
            for name, partitions in {TOPIC: PARTITIONS, COUNTS: 1, **account_topics()}.items():
                config = TopicConfig(partitions=partitions, replication_factor=3)
                await engine.create_topic(name, config)

    # ---- restarts

    def _take(self, turn: Turn) -> None:
        """Restart one node, and wait until the next one may be restarted."""
        program = TODAY if turn.is_new else self._run.old
        time.sleep(turn.pause_s)
        end = "killed" if turn.killed else "stopped"
        what = f"{turn.node} {end}, started with {program.version}"
        self._begin(what)
        if turn.killed:
            self._cluster.kill(turn.node)
        missing = []
        try:
            self._cluster.restart(turn.node, program)
        except CommandFailed as error:
            missing = [str(error)]
        runs = self._cluster.versions().get(turn.node)
        if missing or not program.is_reported_as(runs):
            self._not_healed(f"{what}, runs {runs}: {', '.join(missing)}")

    def _begin(self, what: str) -> None:
        self._notes.note("turn", what=what)
        self._tell(what)

    def _finalize(self) -> None:
        """Finalize the cluster, and check that it refuses nodes with the old program from then
        on."""
        self._begin("the cluster is finalized")
        TODAY.aegis(self._run.directory, "cluster", "finalize")
        self._greet()
        name = self._run.turns[-1].node
        self._begin(f"{name} is started with {self._run.old.version}, which must be refused")
        try:
            self._cluster.restart(name, self._run.old)
        except CommandFailed as refusal:
            self._tell(str(refusal).strip().splitlines()[-1])
        else:
            self._not_healed(f"{name} runs {self._run.old.version} in a cluster that is finalized")
        self._begin(f"{name} is started with {TODAY.version} again")
        self._cluster.restart(name, TODAY)

    def _greet(self) -> None:
        """Greet as nodes of two incompatible releases, the previous one and a later one, and check
        that both are refused."""
        one, other, *_ = self._cluster.nodes.values()
        identity = read_identity(ReadOnlyDisk(), str(one.config.data))
        assert identity is not None
        previous = versions.FIRST, versions.PREVIOUS, self._run.old.version
        for oldest, newest, program in (previous, (98, 99, "9.9.0")):
            fields = greeting_of(identity.cluster_id, other.config.node_id, oldest, newest, program)
            answer = answer_to(one, fields, by=other.name)
            if isinstance(answer, UnsupportedVersion):
                self._tell(f"{program} is told: {answer}")
            else:
                self._not_healed(f"a node of {program} is not refused: {answer}")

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
                    if not is_any_behind(await crew.lag(), await counter.lag()):
                        return
                    await asyncio.sleep(0.1)
        except (AegisError, TimeoutError) as error:
            self._not_healed(f"the crew or the processor does not reach the end: {error!r}")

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
                    self._notes.note("stream", stream=name, ids=ids)
                config = SubscribeConfig(start=Offset.EARLIEST, max_poll_records=5_000)
                async with engine.subscribe(COUNTS, config) as results:
                    while any((await results.lag()).values()):
                        for one in await results.poll(timeout=0.2):
                            counts[numbers[str(one.key)]].append(one.payload)
        except (AegisError, TimeoutError) as error:
            self._not_healed(f"events or results cannot be read: {error!r}")
            return
        self._notes.note("counts", counts=counts)

    def _collect_errors(self) -> None:
        for client in self._clients:
            for error in client.errors:
                self._recorder.note("error", who=client.party, what=error)
        for name in self._cluster.nodes:
            for what in broken(self._cluster.data(name)):
                self._recorder.note("error", who=name, what=what)

    def _tell(self, what: str) -> None:
        self._recorder.note("fault", what=what)
        self._run.tell(f"{time.monotonic() - self._begun:6.1f} s  {what}")

    def _not_healed(self, what: str) -> None:
        self._recorder.note("not_healed", what=what)
        self._run.tell(f"{time.monotonic() - self._begun:6.1f} s  NOT HEALED: {what}")
