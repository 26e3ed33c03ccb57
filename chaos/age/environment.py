"""The world of one run of old age: its cluster, the processes of its users, and how time passes."""

from __future__ import annotations

import errno
import itertools
import random
import re
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aiokafka.errors import KafkaError

from aegis_cluster.config import StreamingConfig
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import AegisError
from aegis_cluster.testing.plan import SMALL_STORE
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.age.findings import Finding
from chaos.age.long_lived import KEYS
from chaos.age.usage import work_of

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Coroutine, Iterable

    from aegis_cluster.storage.types import StoreLimits
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.simulator.program import Program
    from aegis_cluster.testing.world import World
    from chaos.age.long_lived import Resident

T = TypeVar("T")

DAY_S: Final = 86_400
REST_DAYS: Final = (7.5, 9.5)
"""The time between two bursts: longer than the default retention, and than a transactional id is
remembered."""
WAIT_MAX_S: Final = 60
"""The time in which a healthy cluster has done anything that is asked of it."""
ANSWERED_S: Final = 2
"""The time after which nodes have answered all requests that wait for news."""
SETTLED_S: Final = 3
"""The time after a skip in which retention and compaction have done their work."""
LOOP_ENDS: Final = 3
"""A shard that ends so often in one step of a run dies in a loop."""
FAILURES: Final = (AegisError, KafkaError)
STORE: Final = replace(
    SMALL_STORE,
    segment_bytes=1024,
    tail_cache_bytes=2048,
    reserve_bytes=32 * 1024,
    open_segments=4,
)
"""The caches are full after a few bursts, and the reserve has space for a start."""


class Stuck(Exception):
    """The run cannot go on; its text is a finding."""


@dataclass(eq=False)
class Client:
    """A process with an open engine."""

    program: Program
    engine: StreamingEngine
    is_counted: bool = True


@dataclass(eq=False)
class Home:
    """A resident in its process."""

    resident: Resident
    client: Client
    reading: asyncio.Task[None]
    owed: set[int] = field(default_factory=set)
    """The numbers that are stored for it."""
    writing: asyncio.Task[None] | None = None

    @property
    def is_done(self) -> bool:
        return self.reading.done() or self.owed <= self.resident.got


class Life:
    """Runs the simulation in steps, and notes who dies."""

    def __init__(self, world: World, limits: StoreLimits = STORE) -> None:
        self.world = world
        self.rng = random.Random(f"life {world.seed}")
        self.elder = self.rng.choice(world.nodes)
        self.others = [node for node in world.nodes if node is not self.elder]
        self.homes: dict[str, Home] = {}
        self.clients: list[Client] = []
        self.findings: list[Finding] = []
        self.acts: list[str] = []
        self.lived_s = 0.0
        """The time that was not skipped."""
        self._step = ""
        self._numbers = itertools.count()
        self._ends = dict.fromkeys(world.nodes, 0)
        """How many of each node's ends are judged."""
        for node in world.nodes:
            node.kill("it gets the limits of this run")
            node.limits = limits
            node.start()
            node.restart_after_us = lambda: 300 * MS

    def begin(self, step: str) -> None:
        """Name what happens from now on, for the findings and the report."""
        self._check_exits()
        self._step = step
        self.acts.append(f"day {self.world.now / DAY_S:.1f}: {step}")

    def find(self, who_and_what: str, why: object) -> None:
        """Note that somebody is not alive and well."""
        self.findings.append(Finding("alive", f"{who_and_what}, in {self._step}: {why}"))

    # ---- time

    def wait(self, seconds: float) -> None:
        self.lived_s += seconds
        scheduler = self.world.scheduler
        scheduler.run(scheduler.now_us + int(seconds * SECOND))

    def until(self, holds: Callable[[], bool]) -> bool:
        """Run until `holds` returns True; return False if that takes too long."""
        deadline = self.world.now + WAIT_MAX_S
        while not holds() and self.world.now < deadline:
            self.wait(0.05)
        return holds()

    def skip(self, seconds: float) -> None:
        """Move all clocks ahead, whatever is under way."""
        self.world.scheduler.skip(int(seconds * SECOND))

    def rest(self, seconds: float | None = None) -> None:
        """Let time pass without an outage; by default, more than a week. Clients stand still from a
        little earlier on, so each of their requests has its answer when they go on."""
        programs = [client.program for client in self.clients]
        for program in programs:
            program.pause()
        self.wait(ANSWERED_S)
        self.skip(seconds or self.rng.uniform(*REST_DAYS) * DAY_S)
        for program in programs:
            program.resume()
        self.wait(SETTLED_S)
        self._revive()

    # ---- clients

    def connect(self, name: str) -> Client:
        """Start a process, and open its engine."""
        program = self.world.program(name)
        program.loop.set_exception_handler(
            lambda _, said: self.find(f"nobody in {name} hears of an error", said)
        )
        engine = StreamingEngine.connect(self.world.bootstrap, config=StreamingConfig())
        self.results([program.start(engine.start())])
        self.clients.append(Client(program, engine))
        return self.clients[-1]

    def kill(self, client: Client) -> None:
        client.program.kill()
        self.clients.remove(client)

    def results(self, tasks: list[asyncio.Task[T]]) -> list[T]:
        """Wait for calls that a healthy cluster carries out. Raises `Stuck` if it does not."""
        self.until(lambda: all(task.done() for task in tasks))
        for task in tasks:
            if not task.done():
                raise Stuck(f"{work_of(task)} does not end")
            if isinstance(error := task.exception(), FAILURES):
                raise Stuck(f"{work_of(task)}: {_named(error)}")
        return [task.result() for task in tasks]

    def do_all(
        self, works: Iterable[Callable[[StreamingEngine], Coroutine[Any, Any, T]]]
    ) -> list[T]:
        """Run the works at the same time in a new process, which is killed afterwards."""
        client = self.connect("passer-by")
        found = self.results([client.program.start(work(client.engine)) for work in works])
        self.kill(client)
        return found

    def do(self, work: Callable[[StreamingEngine], Coroutine[Any, Any, object]]) -> None:
        self.do_all([work])

    # ---- residents

    def move_in(self, resident: Resident) -> None:
        """Start the process of a resident."""
        client = self.connect(resident.name)
        client.is_counted = resident.is_ours
        reading = client.program.start(resident.read(client.engine))
        self.homes[resident.name] = Home(resident, client, reading)

    def begin_writes(self) -> None:
        """Let every resident write, and run until a random moment of that. The writes may fail."""
        self._start_writes()
        self.wait(self.rng.uniform(0, 0.2) ** 2 * 5)

    def _start_writes(self) -> None:
        for home in self.homes.values():
            home.writing = home.client.program.start(self._write(home))

    async def _write(self, home: Home) -> None:
        for number in [next(self._numbers) for _ in KEYS]:
            await home.resident.write(home.client.engine, number)
            home.owed.add(number)

    def work(self) -> None:
        """Let every resident write, and get all that is stored for it. Those that have ended or do
        not get on are findings, and are started again."""
        self._end_writes(may_fail=True)
        self._revive()
        self._start_writes()
        self._end_writes(may_fail=False)
        self.until(lambda: all(home.is_done for home in self.homes.values()))
        for name, home in self.homes.items():
            if not home.is_done:
                raise Stuck(f"{name} does not get {sorted(home.owed - home.resident.got)}")
        self._revive()

    def _end_writes(self, *, may_fail: bool) -> None:
        tasks = {name: home.writing for name, home in self.homes.items() if home.writing}
        self.until(lambda: all(task.done() for task in tasks.values()))
        for name, task in tasks.items():
            self.homes[name].writing = None
            if not task.done():
                raise Stuck(f"a write of {name} does not end")
            error = task.exception()
            if error is not None and not (may_fail and isinstance(error, FAILURES)):
                self.find(f"{name} cannot write", _named(error))

    def _revive(self) -> None:
        for name, home in list(self.homes.items()):
            if home.reading.done():
                self.find(f"{name} has ended", _named(home.reading.exception()))
                self.kill(home.client)
                self.move_in(home.resident)
                self.homes[name].owed = home.owed

    # ---- nodes

    def has_died(self, node: SimulatedNode) -> list[str]:
        """Why its shard has ended by itself in the present step, each time."""
        ends = (end.partition(" shard 0: ")[2] for end in node.ends[self._ends[node] :])
        return [why for why in ends if why]

    def _check_exits(self) -> None:
        """Judge the ends of shards and gateways. A shard may stop when a write finds no space, but
        has to stay up after its next start."""
        for node in self._ends:
            whys, self._ends[node] = self.has_died(node), len(node.ends)
            is_loop = len(whys) >= LOOP_ENDS
            # One finding for each kind of error, so that a known one hides no other.
            for why in {_errno(why): why for why in whys}.values():
                if is_loop:
                    self.find(f"node {node.number} dies in a loop", why)
                elif _errno(why) != errno.ENOSPC:
                    self.find(f"node {node.number} has died", why)
            for gateway in node.gateways:
                while gateway.failures:
                    self.find("a gateway has failed", gateway.failures.pop())


def _errno(why: str) -> int:
    found = re.search(r"Errno (\d+)", why)
    return int(found[1]) if found else 0


def _named(error: BaseException | None) -> str:
    return "it has returned" if error is None else f"{type(error).__name__}: {error}"
