"""Decides when to start, restart, stop and kill the shards of a node.

The idea: a plain object gets the time in milliseconds and reports about processes, and calls the
supervisor's methods for every action. So every case of a crash or a stop can be tested without a
process.

    RUNNING ──stop──▶ STEPPING_ASIDE ──all done, deadline, or stop again──▶ TERMINATING
                                                      all exited ◀──────────┘   │ deadline
                                              ENDED ◀──────────── KILLING ◀─────┘

The rule it protects: a shard that crashes is restarted, with growing delays if it keeps crashing. A
shard with wrong settings is not, because a loop of restarts would hide the error message. The whole
node then stops, because half a node would hide the error too.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Final, Protocol

from aegis_cluster import limits
from aegis_cluster.basics.concurrency.backoff import Backoff, RestartBackoff
from aegis_cluster.basics.text.stuck import stuck_reason
from aegis_cluster.errors import invariant
from aegis_cluster.ids import ShardId

# A shard's process tells its supervisor what to do by these exit codes. 0 means that it was asked
# to stop, and any other code is a crash.
EXIT_CONFIG: Final = 3
"""The settings are wrong or a port is taken. Another start would not help."""

EXIT_STORAGE: Final = 4
"""The disk refused a write or a sync. The next start recovers the files."""

EXIT_NO_SPACE: Final = 5
EXIT_NO_DESCRIPTORS: Final = 6

EXIT_LEFT: Final = 7
EXIT_REMOVED: Final = 8
"""The node was removed from its cluster: while it ran, or before it started."""

EXIT_DISK_ROLLBACK: Final = 9
"""Another node has seen a later state of this disk. All shards start again, as a new member."""

_SIGNALS: Final = {
    6: "SIGABRT: a library gave up; see the lines above",
    9: "SIGKILL: by a command, or by the kernel for lack of memory",
    11: "SIGSEGV: a bad access to memory; see the lines above",
}

RESTARTS: Final = Backoff(
    limits.RESTART_BACKOFF_MS_MIN / 1_000, limits.RESTART_BACKOFF_MS_MAX / 1_000, jitter=0
)
new_restarts: Final = partial(RestartBackoff, RESTARTS, limits.RESTART_BACKOFF_RESET_MS / 1_000)


class Phase(Enum):
    """The phases of a node's life. A node never returns to an earlier phase."""

    RUNNING = auto()
    STEPPING_ASIDE = auto()
    TERMINATING = auto()
    KILLING = auto()
    ENDED = auto()


class Actions(Protocol):
    """The supervisor's methods, which return at once and call nothing here."""

    def start(self, shard: ShardId) -> None:
        """Start this shard's process."""

    def step_aside(self, shard: ShardId) -> None:
        """Ask this shard to hand over its leaderships, then call `stepped_aside`."""

    def terminate(self, shard: ShardId) -> None:
        """Send SIGTERM to this shard."""

    def kill(self, shard: ShardId) -> None:
        """Send SIGKILL to this shard."""

    def renew(self) -> None:
        """Give the node's directory a new incarnation. No shard runs."""

    def report(self, text: str) -> None:
        """Write this sentence to the node's log."""

    def warn(self, text: str) -> None:
        """Write a sentence about a failure to the node's log."""


@dataclass(slots=True)
class _Shard:
    running: bool = False
    started_ms: int = 0
    due_ms: int | None = 0
    """The time of the next start, or None if no start is planned."""
    starts: int = 0
    restarts: RestartBackoff = field(default_factory=new_restarts)
    config_failures: int = 0
    """The number of exits in a row with EXIT_CONFIG."""
    aside: bool = False
    stuck_since_ms: int | None = None
    """The last turn of its loop, if it was reported as stuck."""


@dataclass(slots=True)
class Supervision:
    """The state and decisions for all shards of one node."""

    shard_count: int
    actions: Actions
    phase: Phase = Phase.RUNNING
    failed: bool = False
    """Whether the node stopped because of an error that a restart cannot solve."""
    _shards: dict[ShardId, _Shard] = field(init=False)
    _must_renew: bool = False
    _deadline_ms: int = 0
    """The time at which the phase ends at the latest; not used while RUNNING."""

    def __post_init__(self) -> None:
        invariant(self.shard_count > 0, "a node has a shard")
        self._shards = {ShardId(number): _Shard() for number in range(self.shard_count)}

    # Inputs

    def tick(self, now_ms: int) -> None:
        """Do what is due now."""
        if self.phase is Phase.RUNNING:
            self._start_due(now_ms)
        elif self.phase is not Phase.ENDED and now_ms >= self._deadline_ms:
            self._next_phase(now_ms)

    def exited(self, shard: ShardId, code: int, now_ms: int) -> None:
        """Report that the process of this shard has ended. A negative code is a signal's number."""
        state = self._shards[shard]
        invariant(state.running, "a process ends once", shard=shard)
        state.running = False
        state.stuck_since_ms = None
        if self._must_renew or code == EXIT_DISK_ROLLBACK:
            self._renew(now_ms)
        elif self.phase is Phase.RUNNING and code in (EXIT_LEFT, EXIT_REMOVED):
            self.actions.report("this node was removed from its cluster, and ends")
            self.failed = code == EXIT_REMOVED
            self.stop(now_ms)
        elif self.phase is Phase.RUNNING:
            self._crashed(shard, state, code, now_ms)
        else:
            self._finish_step(now_ms)

    def shard_checked(self, shard: ShardId, stuck_ms: int, now_ms: int) -> None:
        """Report for how long this shard's loop has stood still; 0: it turns.

        A stuck shard is not killed: another process would wait for the same disk, and a paused one
        goes on without replaying its logs.
        """
        state = self._shards[shard]
        if stuck_ms and state.stuck_since_ms is None:
            state.stuck_since_ms = now_ms - stuck_ms
            self.actions.warn(f"shard {shard} {stuck_reason(stuck_ms)}")
        elif not stuck_ms and state.stuck_since_ms is not None:
            stood_ms = now_ms - state.stuck_since_ms
            state.stuck_since_ms = None
            self.actions.report(f"shard {shard} works again after about {stood_ms / 1000:.0f} s")

    def give_up(self, why: str, now_ms: int) -> None:
        """Stop the node because of an error that a restart cannot solve."""
        self.actions.warn(f"{why}; the node ends")
        self.failed = True
        self.stop(now_ms)

    def stop(self, now_ms: int) -> None:
        """Stop the node in order. A second call no longer waits for leaders to hand over."""
        if self.phase is Phase.RUNNING:
            self.actions.report("stopping: leaders hand over first")
            self.phase = Phase.STEPPING_ASIDE
            self._deadline_ms = now_ms + limits.STEP_ASIDE_MS
            for shard in self._running():
                self.actions.step_aside(shard)
            self._finish_step(now_ms)
        elif self.phase is Phase.STEPPING_ASIDE:
            self._next_phase(now_ms)

    def stepped_aside(self, shard: ShardId, now_ms: int) -> None:
        """Report that this shard has handed over its leaderships, or could not be asked."""
        self._shards[shard].aside = True
        if self.phase is Phase.STEPPING_ASIDE:
            self._finish_step(now_ms)

    def due_in_ms(self, now_ms: int) -> int | None:
        """Return the time in ms until the next action is due, or None if none is planned."""
        if self.phase is Phase.RUNNING:
            due = [state.due_ms for state in self._shards.values() if state.due_ms is not None]
        else:
            due = [] if self.phase is Phase.ENDED else [self._deadline_ms]
        return max(0, min(due) - now_ms) if due else None

    # Restarts

    def _start_due(self, now_ms: int) -> None:
        for shard, state in self._shards.items():
            if state.due_ms is not None and now_ms >= state.due_ms:
                state.due_ms = None
                state.running = True
                state.started_ms = now_ms
                state.starts += 1
                self.actions.start(shard)

    def _crashed(self, shard: ShardId, state: _Shard, code: int, now_ms: int) -> None:
        lived_ms = now_ms - state.started_ms
        if lived_ms >= limits.RESTART_BACKOFF_RESET_MS:
            state.config_failures = 0
        state.config_failures = state.config_failures + 1 if code == EXIT_CONFIG else 0
        if self._is_hopeless(state):
            self.give_up(f"shard {shard} {exit_reason(code)}", now_ms)
            return
        delay_ms = round(state.restarts.pause_s(lived_ms / 1_000) * 1_000)
        state.due_ms = now_ms + delay_ms
        self.actions.warn(
            f"shard {shard} {exit_reason(code)} after {lived_ms / 1000:.1f} s; "
            f"it starts again in {delay_ms / 1000:.1f} s"
        )

    def _renew(self, now_ms: int) -> None:
        """End all shards at once, since each may still vote. Then start them as a new member."""
        running = self._running()
        if not self._must_renew:
            for shard in running:
                self.actions.kill(shard)
        self._must_renew = bool(running)
        for state in self._shards.values():
            state.due_ms = None if running else now_ms
        if not running:
            self.actions.renew()
            self.actions.report("the disk has gone back in time, so the node is a new member now")
        if self.phase is not Phase.RUNNING:
            self._finish_step(now_ms)

    def _is_hopeless(self, state: _Shard) -> bool:
        """Whether another start is pointless, because the settings were wrong at the first start or
        several times in a row later.

        A single failure later may have another cause, such as a port that another program uses
        briefly.
        """
        first = state.starts == 1 and state.config_failures == 1
        return first or state.config_failures > limits.RESTART_CONFIG_TRIES_MAX

    # Stopping

    def _running(self) -> list[ShardId]:
        return [shard for shard, state in self._shards.items() if state.running]

    def _finish_step(self, now_ms: int) -> None:
        """Start the next phase if nothing is left to wait for."""
        running = self._running()
        if not running:
            self.phase = Phase.ENDED
        elif self.phase is Phase.STEPPING_ASIDE and all(self._shards[s].aside for s in running):
            self._next_phase(now_ms)

    def _next_phase(self, now_ms: int) -> None:
        if self.phase is Phase.STEPPING_ASIDE:
            self.phase = Phase.TERMINATING
            self._deadline_ms = now_ms + limits.SHARD_STOP_MS
            for shard in self._running():
                self.actions.terminate(shard)
        else:
            # Repeated after every time limit, because a busy kernel may take a while to end a
            # process.
            self.phase = Phase.KILLING
            self._deadline_ms = now_ms + limits.SHARD_STOP_MS
            for shard in self._running():
                self.actions.warn(f"shard {shard} does not exit; it is killed")
                self.actions.kill(shard)


def exit_reason(code: int) -> str:
    """Describe an exit code in words."""
    known = {
        EXIT_CONFIG: "ended because its settings are wrong or a port is taken; see the lines above",
        EXIT_STORAGE: "ended because its disk failed",
        EXIT_NO_SPACE: "ended because its disk has no room even for its own files",
        EXIT_NO_DESCRIPTORS: "ended because it may open no more files",
        EXIT_DISK_ROLLBACK: (
            "ended because its directory is an old copy; the node became a new member"
        ),
    }
    if code >= 0:
        return known.get(code, f"ended with code {code}")
    meaning = f" ({_SIGNALS[-code]})" if -code in _SIGNALS else ""
    return f"was ended by signal {-code}{meaning}"
