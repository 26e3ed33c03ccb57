"""Creates the simulated processes (programs), and patches what the client library uses.

`RuntimePatches` installs the patches while the simulation runs.
"""

from __future__ import annotations

import contextlib
import random
import re
import shutil
import sqlite3
import tempfile
import warnings
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.text.passwords import without_passwords
from aegis_cluster.client import reporter
from aegis_cluster.client.connection import background, cluster, link
from aegis_cluster.client.leases import Leases
from aegis_cluster.client.publish import losses
from aegis_cluster.client.subscriptions import failures, handlers, leftovers
from aegis_cluster.host import interruptions, process_end
from aegis_cluster.host.loop_thread import started_in_thread
from aegis_cluster.stream import running
from aegis_cluster.stream.stores.sqlite_store import StateFolder
from aegis_cluster.testing.simulator import aiokafka_parts, tracebacks
from aegis_cluster.testing.simulator.event_loop import SimulatedLoop, SimulatedLoopThread
from aegis_cluster.testing.simulator.links import SimulatedSocket
from aegis_cluster.testing.simulator.program import Program
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.testing.simulator.surroundings import RuntimePatches
from aegis_cluster.testing.simulator.tcp import Ports
from aegis_cluster.testing.simulator.view_leases import ViewLeases

if TYPE_CHECKING:
    from aegis_cluster.testing.simulator.network import Network
    from aegis_cluster.testing.simulator.scheduler import Scheduler


UNIX_EPOCH_DAY: Final = 2_440_587.5
"""1970-01-01 as a Julian day, which is how SQLite counts days."""
DAY_US: Final = 86_400 * SECOND
_CONNECT: Final[Callable[..., sqlite3.Connection]] = sqlite3.connect


class OpenFile(sqlite3.Connection):
    """A connection that allows weak references, so that the end of its process can close it."""

    __slots__ = ("__weakref__",)

    def __del__(self) -> None:
        self.close()


class NoContext:
    """Replaces the ZeroMQ context, since a simulation has no ZeroMQ sockets."""

    def destroy(self, linger: int | None = None) -> None:
        """Do nothing: there are no sockets."""


class Programs:
    """Creates the programs of a simulation, and ends them with it."""

    def __init__(self, scheduler: Scheduler, network: Network, rng: random.Random) -> None:
        self.all: list[Program] = []
        """All programs that were ever created."""
        self._scheduler = scheduler
        self._network = network
        self._rng = rng
        self.ports = Ports()
        self.state_folders: set[Path] = set()
        """The directories in which processors have stored state."""
        self._temporary: Path | None = None
        parts: tuple[tuple[Any, str, Any], ...] = (
            (link, "ClientSocket", SimulatedSocket),
            (cluster, "new_context", NoContext),
            (background, "LoopThread", SimulatedLoopThread),
            (losses, "_SENDING", set()),
            (handlers.Threads, "submit", lambda _, work: started_in_thread(work)),
            (leftovers, "activities", dict),
            (leftovers, "descendants", list),
            (process_end, "watch", lambda _: None),
            (interruptions, "watch_signals", lambda _: None),
            # Real leases are kept by the nodes' supervisors, which a simulation does not run.
            (Leases, "ask", ViewLeases(scheduler).ask),
            (sqlite3, "connect", self._open_file),
            (running, "StateFolder", self._lock_folder),
            (running, "_default_dir", self._default_state_dir),
            (running, "_durable_dir", self._default_state_dir),
            (reporter, "without_passwords", _without_folders),
            (failures, "format_traceback", tracebacks.format_traceback),
            *aiokafka_parts.PARTS,
        )
        self.surroundings = RuntimePatches(scheduler, self._generator(), parts)
        scheduler.surroundings = self.surroundings

    def _open_file(self, *arguments: Any, **options: Any) -> sqlite3.Connection:
        """Open a real database. Its locks end with the simulated process, and its clock is
        simulated."""
        connection = _CONNECT(*arguments, **{"factory": OpenFile, **options})
        program = self.surroundings.process
        if isinstance(program, Program) and isinstance(connection, OpenFile):
            connection.create_function("julianday", 1, self._julian_day)
            program.files.add(connection)
        return connection

    def _default_state_dir(self) -> Path:
        """Return a directory of this simulation, so that no run finds the state of another."""
        if self._temporary is None:
            self._temporary = Path(tempfile.mkdtemp(prefix="aegis-world-"))
        return self._temporary

    def _lock_folder(self, parent: Path) -> StateFolder:
        """Lock the directory of a stream processor's worker; the lock ends with the simulated
        process."""
        folder = StateFolder(parent)
        self.state_folders.add(parent.absolute())
        program = self.surroundings.process
        if isinstance(program, Program):
            program.files.add(folder)
        return folder

    def _julian_day(self, moment: Any) -> Any:
        """Replaces SQLite's function, which triggers use to get the time."""
        if moment == "now":
            return UNIX_EPOCH_DAY + self.surroundings.wall_us() / DAY_US
        with contextlib.closing(_CONNECT(":memory:")) as database:
            return database.execute("SELECT julianday(?)", (moment,)).fetchone()[0]

    def _generator(self) -> random.Random:
        return random.Random(self._rng.getrandbits(64))

    def new(self, name: str = "") -> Program:
        """Create a process that does nothing yet, on its own machine."""
        number = len(self.all) + 1
        program = Program(
            number,
            name or f"program-{number}",
            scheduler=self._scheduler,
            surroundings=self.surroundings,
            network=self._network,
            rng=self._generator(),
        )
        SimulatedLoop.new(program, self.ports)
        self.all.append(program)
        return program

    def start(self, work: Coroutine[Any, Any, Any], name: str = "") -> Program:
        """Run a coroutine in a new process, in parallel with all others."""
        program = self.new(name)
        program.start(work)
        return program

    def close(self) -> None:
        """End all programs, and close their unfinished coroutines."""
        with self.surroundings, warnings.catch_warnings():
            # Coroutines that are created while others are closed never run.
            warnings.simplefilter("ignore", RuntimeWarning)
            for program in self.all:
                program.close_coroutines()
        if self._temporary is not None:
            shutil.rmtree(self._temporary, ignore_errors=True)


def _without_folders(text: str) -> str:
    """Consumers report errors that name temporary files, which differ between runs of a seed."""
    return re.sub(r"(?<![\w:/])/(?:[^/\s]+/)+", "", without_passwords(text))
