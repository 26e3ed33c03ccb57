"""The supervisor: starts one process per shard, logs its output and handles signals.

The idea: `supervision` decides, and this module starts processes, waits for events in one inbox and
carries out its actions. One thread per shard copies its output to the node's log and then waits for
its exit, so the reason for a crash is in the log before the crash is reported.

The rule it protects: shards never outlive this process. They are started only from the main thread
and end with it in any case (`orphans`).
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits
from aegis_cluster.errors import AegisError
from aegis_cluster.host import children, system
from aegis_cluster.host.inbox import Inbox
from aegis_cluster.ids import ShardId
from aegis_cluster.node.side_process import end_all
from aegis_cluster.node.supervision import EXIT_LEFT, EXIT_REMOVED, Phase, Supervision

if TYPE_CHECKING:
    from aegis_cluster.network.shard_board import ShardHeartbeats
    from aegis_cluster.node.deaths import ProcessExitLog
    from aegis_cluster.node.gateways import GatewayProcess
    from aegis_cluster.node.log import NodeLog
    from aegis_cluster.node.view_process import ViewProcess

STOP_SIGNALS: Final = system.signals("SIGTERM", "SIGINT", "SIGHUP")
"""Signals that stop the node in order; a second one no longer waits for leaders to hand over.
Signals that were ignored at the start stay ignored, so a node under `nohup` survives its terminal.
"""

CHECK_MS: Final = 1_000
"""The interval in ms between checks that the data directory exists and that no shard is stuck."""


class Supervisor:
    """Runs the shards of one node until it is asked to stop.

    command: returns the command line of a shard's process, from the shard and the boot id of this
        start.
    step_aside: asks a shard to hand over its leaderships within some seconds; it is called in its
        own thread and raises `AegisError` on failure.
    board: shared memory with the shards' pids and heartbeats.
    view: the process that tracks leases and live nodes.
    gateways: the processes that serve Kafka and HTTP clients.
    holds_files: whether this node still has the lock on its directory; if not, the node stops.
    on_tick: is called about once a second while it runs.
    deaths: notes the processes that end by themselves.
    renew: gives a directory that was restored from an old copy a new member identity.
    """

    def __init__(
        self,
        *,
        shards: int,
        command: Callable[[ShardId, str], list[str]],
        step_aside: Callable[[ShardId, float], None],
        log: NodeLog,
        board: ShardHeartbeats | None = None,
        view: ViewProcess | None = None,
        gateways: Sequence[GatewayProcess] = (),
        holds_files: Callable[[], bool] = lambda: True,
        on_tick: Callable[[], None] = lambda: None,
        deaths: ProcessExitLog | None = None,
        renew: Callable[[], None] = lambda: None,
    ) -> None:
        self._core = Supervision(shards, self)
        self._command = command
        self._step_aside = step_aside
        self._log = log
        self._board = board
        self._view = view
        self._gateways = gateways
        self._holds_files = holds_files
        self._on_tick = on_tick
        self._deaths = deaths
        for process in (view, *gateways):
            if process is not None and deaths is not None:
                process.on_death = deaths.died
        self._renew = renew
        self._processes: dict[ShardId, children.Process] = {}
        self._inbox: Inbox[Callable[[int], None]] = Inbox()
        """Events, which are functions to call with the current time in milliseconds."""

    def run(self) -> bool:
        """Run until all shards have ended. Returns whether the node was asked to stop."""
        previous = {
            number: signal.signal(number, lambda *_: self.stop())
            for number in STOP_SIGNALS
            if signal.getsignal(number) is not signal.SIG_IGN
        }
        self._inbox.wake_on_signals()
        try:
            if self._view is not None:
                self._view.start(self._give_up)
            for gateway in self._gateways:
                gateway.start(self._give_up)
            self._loop()
        finally:
            self._end_all()
            self._inbox.forget_signals()
            self._inbox.close()
            for number, handler in previous.items():
                signal.signal(number, handler)
        return not self._core.failed

    def stop(self) -> None:
        """Start to stop the node, as SIGTERM does. Any thread or signal handler may call this."""
        self._inbox.put(self._core.stop)

    def _give_up(self, why: str) -> None:
        self._inbox.put(lambda now_ms: self._core.give_up(why, now_ms))

    def _loop(self) -> None:
        while True:
            if self._core.phase is Phase.RUNNING and not self._holds_files():
                self._core.give_up("the data directory was removed or replaced", _now_ms())
            if self._core.phase is Phase.RUNNING:
                self._on_tick()
                if self._deaths is not None:
                    self._deaths.poll()
                self._check_stuck_shards()
            self._core.tick(_now_ms())
            if self._core.phase is Phase.ENDED:
                return
            due_ms = self._core.due_in_ms(_now_ms())
            event = self._inbox.get(CHECK_MS if due_ms is None else min(due_ms, CHECK_MS))
            if event is not None:
                event(_now_ms())

    def _check_stuck_shards(self) -> None:
        if self._board is not None:
            for shard in self._board.shards:
                self._core.shard_checked(ShardId(shard), self._board.stuck_ms(shard), _now_ms())

    def _exited(self, shard: ShardId, code: int, now_ms: int) -> None:
        if self._board is not None:
            self._board.ended(shard)
        # These two codes mean that the node was decommissioned.
        has_died = self._core.phase is Phase.RUNNING and code not in (EXIT_LEFT, EXIT_REMOVED)
        if has_died and self._deaths is not None:
            self._deaths.died(f"shard {shard}", code)
        self._core.exited(shard, code, now_ms)

    # Actions of `supervision`

    def step_aside(self, shard: ShardId) -> None:
        threading.Thread(
            target=self._ask_aside, args=(shard,), daemon=True, name=f"aside-{shard}"
        ).start()

    def terminate(self, shard: ShardId) -> None:
        # Until the leaders have moved, the gateways redirect their clients.
        end_all(self._gateways)
        if shard in self._processes:
            self._processes[shard].terminate()

    def kill(self, shard: ShardId) -> None:
        if shard in self._processes:
            self._processes[shard].kill()

    def renew(self) -> None:
        self._renew()

    def report(self, text: str) -> None:
        self._log.write("supervisor", text)

    def warn(self, text: str) -> None:
        self._log.write("supervisor", text, "WARNING")

    def start(self, shard: ShardId) -> None:
        boot_id = uuid.uuid4().hex
        try:
            process = self._spawn(self._command(shard, boot_id))
        except OSError as error:
            self.warn(f"shard {shard} cannot be started: {error}")
            self._processes.pop(shard, None)
            self._inbox.put(lambda now_ms: self._core.exited(shard, 1, now_ms))
            return
        self._processes[shard] = process
        if self._board is not None:
            self._board.started(shard, process.pid, boot_id)
        self.report(f"shard {shard} starts: pid {process.pid}, boot {boot_id}")
        threading.Thread(
            target=self._follow, args=(shard, process), daemon=True, name=f"follow-{shard}"
        ).start()

    def _spawn(self, command: list[str]) -> children.Process:
        inherited = {} if self._board is None else {"board": self._board.descriptor}
        with contextlib.ExitStack() as stack:
            if self._view is not None:
                inherited["supervisor"] = stack.enter_context(self._view.open_line()).fileno()
            options = (f"--{name}-fd={number}" for name, number in inherited.items())
            return children.start_server([*command, *options], list(inherited.values()))

    def _follow(self, shard: ShardId, process: children.Process) -> None:
        """Copy a shard's output to the log, then report its exit. Runs in its own thread."""
        code = children.follow(process, lambda line: self._log.relay(f"shard-{shard}", line))
        self._inbox.put(lambda now_ms: self._exited(shard, code, now_ms))

    def _ask_aside(self, shard: ShardId) -> None:
        try:
            self._step_aside(shard, limits.STEP_ASIDE_MS / 1000)
        except AegisError as error:
            self.warn(f"shard {shard} did not step aside: {error}")
        finally:
            self._inbox.put(lambda now_ms: self._core.stepped_aside(shard, now_ms))

    def _end_all(self) -> None:
        """End the gateways, kill the remaining shards and end the view, also after an error."""
        end_all(self._gateways)
        for process in self._processes.values():
            children.wait_or_kill(process, 0)
        if self._view is not None:
            self._view.end()


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
