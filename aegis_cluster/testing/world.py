"""Simulated surroundings for ordinary asyncio code: a cluster, a network and time, from one seed.

    from aegis_cluster import StreamingEngine
    from aegis_cluster.testing import simulated

    async def main(bootstrap: str) -> None:
        async with StreamingEngine.connect(bootstrap) as engine: ...

    with simulated(seed=7) as world:
        world.run(main(world.bootstrap))

The rule it protects: the same seed always gives the same run.

A cluster writes the formats of the release at which it is finalized.
"""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster import versions
from aegis_cluster.basics import arguments
from aegis_cluster.client.location import BOOTSTRAP_VARIABLE, set_default_location
from aegis_cluster.errors import Misuse
from aegis_cluster.testing.load.clients import LoadTopic
from aegis_cluster.testing.plan import (
    CLIENT_FAULT,
    GATEWAY_FAULT,
    PARTIAL_FAULTS,
    SMALL_STORE,
    Plan,
)
from aegis_cluster.testing.plan import FAULTS as PLANNED
from aegis_cluster.testing.simulator.faults import FaultScheduler
from aegis_cluster.testing.simulator.gateways import add_gateways, kafka_of
from aegis_cluster.testing.simulator.network import Network
from aegis_cluster.testing.simulator.node import bootstrap_of, new_nodes
from aegis_cluster.testing.simulator.operations import Operations
from aegis_cluster.testing.simulator.programs import Programs
from aegis_cluster.testing.simulator.scheduler import SECOND, Scheduler

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.testing.simulator.program import Program

T = TypeVar("T")

FAULTS: Final = (
    *(kind for kind in PLANNED if kind not in ("client_crash", "move")),
    CLIENT_FAULT,
    GATEWAY_FAULT,
    *PARTIAL_FAULTS,
)
"""The cluster's random faults; docs/internals/simulations.md#faults describes them."""


class World:
    """A simulated cluster and network, created by `simulated`. Its coroutines may call everything
    here except `run`.

    nodes: the size of the cluster, which starts at once; 0 for no cluster.
    faults: kinds from `FAULTS` with their weights; they happen at random moments until `heal`.
    finalized: the number of an older release, for a cluster that was upgraded and is not finalized
        yet.
    """

    def __init__(
        self,
        seed: int = 0,
        *,
        nodes: int = 3,
        shards: int = 1,
        faults: Mapping[str, int] | None = None,
        finalized: int = versions.NEWEST,
    ) -> None:
        self.seed = seed
        self.scheduler = Scheduler()
        self._started: dict[asyncio.Task[Any], Program] = {}
        self._rng = random.Random(f"world {seed}")
        self.network = Network(self.scheduler, self._generator())
        self._programs = Programs(self.scheduler, self.network, self._generator())
        self.nodes = new_nodes(
            nodes,
            self._generator,
            shards=shards,
            scheduler=self.scheduler,
            network=self.network,
            limits=SMALL_STORE,
            finalized=max(finalized, versions.FLOOR),  # as a node raises its directory
        )
        """The nodes, which have `kill`, `start`, `lose_power`, `pause` and `resume`."""
        add_gateways(self.nodes, self._programs)
        self._adversary = self._new_adversary(faults) if faults else None
        for node in self.nodes:
            node.start()

    def _generator(self) -> random.Random:
        return random.Random(self._rng.getrandbits(64))

    def _new_adversary(self, faults: Mapping[str, int]) -> FaultScheduler:
        unknown = [kind for kind in faults if kind not in FAULTS]
        if unknown or not self.nodes:
            raise Misuse(f"faults: {unknown or 'without nodes'}; there are {', '.join(FAULTS)}.")
        adversary = FaultScheduler(
            plan=Plan(nodes=len(self.nodes), faults=dict(faults)),
            rng=self._generator(),
            scheduler=self.scheduler,
            network=self.network,
            nodes=self.nodes,
            operations=Operations(self.nodes, LoadTopic("")),
        )
        self.scheduler.after(SECOND, adversary.begin)  # after the cluster has started
        return adversary

    def heal(self) -> None:
        """End all random faults: start dead nodes and end network cuts."""
        if self._adversary is not None:
            self._adversary.heal()

    @property
    def bootstrap(self) -> str:
        """The cluster's addresses, for `StreamingEngine.connect`."""
        return bootstrap_of(self.nodes)

    @property
    def kafka(self) -> str:
        """The addresses of the nodes' gateways, for aiokafka's `bootstrap_servers`."""
        return kafka_of(self.nodes)

    @property
    def now(self) -> float:
        """Simulated seconds since the start."""
        return self.scheduler.now_us / SECOND

    @property
    def trace(self) -> str:
        """A hash of everything that has happened; the same seed gives the same hash."""
        return self.scheduler.trace

    def program(self, name: str = "") -> Program:
        """Create a process that does nothing yet, on its own machine."""
        return self._programs.new(name)

    def start(self, work: Coroutine[Any, Any, Any], name: str = "") -> Program:
        """Run a coroutine in a new process, in parallel with all others. The end of the
        `simulated` block raises its error."""
        program = self.program(name)
        self._started[program.start(work)] = program
        return program

    def run(self, work: Coroutine[Any, Any, T], *, timeout: Seconds = 600) -> T:
        """Run a coroutine in a new process, and everything else, until it is done; return its
        result.

        timeout: in simulated time.

        Raises the coroutine's error, or a `TimeoutError` that says where it waits.
        """
        program = self.program("main")
        task = program.start(work)
        program.run_until(task.done, within_us=int(arguments.seconds(timeout) * SECOND))
        return task.result()

    def close(self) -> None:
        """End all programs, and close their unfinished coroutines. It is for this package."""
        self._programs.close()

    def failures(self) -> list[tuple[Program, BaseException]]:
        """Return the errors of started coroutines, and the failed assertions that no caller has
        seen, each with its program."""
        failures: list[tuple[Program, BaseException]] = [
            (program, error)
            for task, program in self._started.items()
            if task.done() and not task.cancelled() and (error := task.exception())
        ]
        for program in self._programs.all:
            failures += [(program, error) for error in program.unseen_assertions()]
        return failures

    def remove_state(self) -> None:
        """Remove what processors have stored in a `state_dir` of their own. The next run of this
        seed would find it there."""
        for folder in self._programs.state_folders:
            shutil.rmtree(folder, ignore_errors=True)
            with suppress(OSError):  # that of the cluster, once it is empty
                folder.parent.rmdir()


@contextmanager
def simulated(
    seed: int = 0,
    *,
    nodes: int = 3,
    shards: int = 1,
    faults: Mapping[str, int] | None = None,
    finalized: int = versions.NEWEST,
) -> Iterator[World]:
    """Simulate a cluster and its network until the end of the block. The arguments are those of
    `World`. Meanwhile, `connect()` without an address finds this cluster.

    The end of the block raises the first error of `World.start`, or a failed assertion in another
    task, unless the block has an error itself. All others are added to that error as notes.
    """
    world = World(seed, nodes=nodes, shards=shards, faults=faults, finalized=finalized)
    try:
        with _as_default(world.bootstrap):
            yield world
    except Exception as error:
        _add_notes(error, world.failures())
        raise
    else:
        if failures := world.failures():
            _, first = failures[0]
            _add_notes(first, failures)
            raise first
    finally:
        world.close()
        world.remove_state()


@contextmanager
def _as_default(bootstrap: str) -> Iterator[None]:
    """Let `connect` find these addresses, if there are any."""
    before = os.environ.get(BOOTSTRAP_VARIABLE)
    set_default_location(bootstrap or before)
    try:
        yield
    finally:
        set_default_location(before)


def _add_notes(raised: BaseException, failures: list[tuple[Program, BaseException]]) -> None:
    for program, error in failures:
        if error is raised:
            raised.add_note(f"It was raised in the simulated program {program.name}.")
        else:
            raised.add_note(f"The simulated program {program.name} has failed with {error!r}.")
