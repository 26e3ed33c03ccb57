"""One node's part of the cluster view, which announces the node and replaces a failed replica.

In commands
and replies, "reign" is a leader's epoch.

The idea: one thread calls `turn` repeatedly. Each turn runs the replica, advances the clock if this
node leads, announces the node from time to time and ends requests that have timed out. If the
replica has diverged or the library keeps raising exceptions, the replica is discarded. The next one
starts blank and copies the state of the others.

The rule it protects: no method raises an exception to its caller, and every request gets an answer.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import zmq

from aegis_cluster import limits
from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.text.wall_clock import clock_problem
from aegis_cluster.errors import AegisError, ConfigError, NotReady, OutcomeUnknown, Throttled
from aegis_cluster.node.view.leases import REFUSED, LeaseResult
from aegis_cluster.node.view.replica import ViewReplica
from aegis_cluster.node.view.table import ViewTable, check_lease
from aegis_cluster.security.admission import ZapHandler

if TYPE_CHECKING:
    from aegis_cluster.node.view.replica import Answer
    from aegis_cluster.node.view.transport import Setup

ANNOUNCE_S: Final = 2.0
REPEAT_S: Final = 0.25
"""The interval of commands that the table has not applied yet."""
TICK_S: Final = 1.0
KEYS_READ_S: Final = 1.0
"""The interval between checks of the list of the nodes' keys."""
COMMAND_ANSWER_S: Final = 2.0
"""The longest wait for a command. Its answer may never come if the leader changes."""
FAILURES_MAX: Final = 20
"""The number of turns in a row with an exception of the library before the replica is discarded."""
STRANDED_S: Final = 10.0
"""After this time without a leader, voters that should have been replaced are given up."""
REBUILDS: Final = Backoff(0.2, 5.0)
CALM_S: Final = 30.0
"""Once a replica has run for this long, the pauses between rebuilds are short again."""

logging.getLogger("pysyncobj").addHandler(logging.NullHandler())
logging.getLogger("pysyncobj").propagate = False  # we count its errors and log the important ones


@dataclass(slots=True)
class _PendingCommand:
    """A command without an answer yet."""

    deadline: float
    answer: Answer | None
    """The callback; None after the answer was delivered."""

    def settle(self, result: LeaseResult | AegisError) -> None:
        answer = self.answer
        self.answer = None
        if answer is not None:
            answer(result)


class View:
    """One node's part of the view. Only one thread may create, use and close it.

    log: writes a sentence to the node's log.
    """

    def __init__(self, setup: Setup, *, log: Callable[[str], None]) -> None:
        self._setup = setup
        self._log = log
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._zap = None if setup.keys is None else ZapHandler(self._context, setup.keys)
        self._keys_due = 0.0
        self._replica: ViewReplica | None = None
        self._why = "it is starting"
        """The reason why there is no replica; empty while there is one."""
        self._build_at = 0.0
        self._built_at = 0.0
        self._pauses = RetryDelays(REBUILDS)
        self._waiting: list[_PendingCommand] = []
        self._announced_at = 0.0
        self._epoch_proposed_at = 0.0
        self._clock_is_wrong = False
        self._measured_at: float | None = None
        """The time up to which the table's clock was advanced; None before our epoch."""
        self.announcement: dict[str, Any] = {}
        """The local node's announcement, which the owner replaces."""
        self.rebuilds = 0
        self._wanted: tuple[int, ...] = ()
        self._endpoints: Mapping[int, str] = {}
        self._led_at = 0.0

    # ---- running it

    @property
    def sockets(self) -> list[zmq.Socket[bytes]]:
        """The sockets to wait for between turns. They change when the replica is rebuilt."""
        zap_sockets = [] if self._zap is None else [self._zap.socket]
        return zap_sockets + ([] if self._replica is None else self._replica.transport.sockets)

    @property
    def wait_s(self) -> float | None:
        """The longest time until the next turn; None while there is no replica."""
        return None if self._replica is None else self._replica.wait_s

    def turn(self) -> None:
        """Do everything that is due now."""
        now = time.monotonic()
        self._follow_keys(now)
        if self._replica is None and now >= self._build_at:
            self._build(now)
        replica = self._replica
        if replica is not None:
            failures = replica.failures
            try:
                replica.step()
                self._write_clock(replica, now)
                self._announce(replica, now)
                self._follow_voters(replica, now)
            except Exception as error:  # noqa: BLE001 - the library's, counted like its others
                replica.pysyncobj_raised(error)
            if replica.failures == failures:
                replica.failures = 0
            self._judge(replica, now)
        self._expire(now)

    def announce_now(self, announcement: dict[str, Any]) -> None:
        """Replace the announcement by one that should not wait for its turn."""
        self.announcement = announcement
        self._announced_at = 0.0

    def follow(self, endpoints: Mapping[int, str], voters: Sequence[int]) -> None:
        """Note where the nodes are, and which of them should vote; none: the voters stay."""
        self._wanted = tuple(sorted(voters))
        self._endpoints = endpoints
        first = voters or self._setup.voters
        known = {**self._setup.voters, **endpoints}
        self._setup = self._setup._replace(voters={n: known[n] for n in first if n in known})
        if self._replica is not None:
            self._replica.transport.follow(endpoints, self._replica.otherNodes)

    def _follow_voters(self, replica: ViewReplica, now: float) -> None:
        """Change the voters by steps. If most of them went before that was done, no leader takes
        the steps any more, and each node goes over to the wanted ones with what it has."""
        if self._wanted in ((), replica.voters) or replica.leader:
            self._led_at = now
        elif now - self._led_at >= STRANDED_S or not replica.table.epoch:
            # Force the new voters, and move to a term above any that the old ones may have had.
            replica.count_with(self._wanted)
            replica.pass_unknown_terms()
        if self._wanted:
            replica.change_voters(self._wanted)

    def _follow_keys(self, now: float) -> None:
        """Admit nodes by their keys, and close all links after a key was withdrawn."""
        keys = self._setup.keys
        if self._zap is None or keys is None:
            return
        self._zap.answer_waiting()
        if now < self._keys_due:
            return
        self._keys_due = now + KEYS_READ_S
        reading = keys.peers.read()
        if reading is not None:
            self._zap.lists_changed()
            if keys.peers.take(reading):
                self._discard("a key was withdrawn, so its links are made again", now)

    def close(self) -> None:
        """Close the view. A leader hands over first, if a follower has its whole log."""
        replica = self._replica
        if replica is not None and replica.leads:
            try:
                replica.transferLeadership()
                replica.step()
            except Exception as error:  # noqa: BLE001 - the others elect a leader anyway
                self._log(f"the cluster view could not hand over: {error}")
        self._discard("it has ended", time.monotonic())
        if self._zap is not None:
            self._zap.close()
        self._context.destroy(linger=0)

    # ---- starting and replacing the replica

    def _build(self, now: float) -> None:
        try:
            self._replica = ViewReplica(self._setup, self._context)
        except Exception as error:  # noqa: BLE001 - a taken port, or any exception of the library
            self._retry_later(f"it cannot start: {error}", now)
            return
        self._replica.transport.follow(self._endpoints, ())
        self._built_at = self._led_at = now
        self._why = ""

    def _judge(self, replica: ViewReplica, now: float) -> None:
        if replica.has_diverged:
            self._discard("its copy differed from the others' and is built again", now)
        elif replica.failures >= FAILURES_MAX:
            self._discard(f"the library keeps failing ({replica.failure})", now)
        elif now - self._built_at > CALM_S:
            self._pauses.reset()

    def _discard(self, why: str, now: float) -> None:
        replica = self._replica
        self._replica = None
        if replica is not None:
            try:
                replica.end()
            except Exception as error:  # noqa: BLE001 - the replica is discarded anyway
                why = f"{why}; then: {error}"
            self.rebuilds += 1
        for waiting in self._waiting:
            waiting.settle(OutcomeUnknown("the cluster view is being built again"))
        self._waiting.clear()
        self._measured_at = None
        self._retry_later(why, now)

    def _retry_later(self, why: str, now: float) -> None:
        if why != self._why:
            self._log(f"the cluster view is down: {why}")
        self._why = why
        self._build_at = now + self._pauses.next_s()

    # ---- commands

    def _propose(self, replica: ViewReplica, command: Sequence[Any], answer: Answer) -> None:
        waiting = _PendingCommand(time.monotonic() + COMMAND_ANSWER_S, answer)
        self._waiting.append(waiting)
        replica.propose(command, waiting.settle)

    def _expire(self, now: float) -> None:
        for waiting in self._waiting:
            if waiting.deadline <= now:
                waiting.settle(OutcomeUnknown("the cluster view did not answer in time"))
        self._waiting = [waiting for waiting in self._waiting if waiting.answer is not None]

    def _write_clock(self, replica: ViewReplica, now: float) -> None:
        """As leader, start our epoch, then write how much time has passed."""
        if not replica.leads:
            self._measured_at = None
            return
        term = replica.raftCurrentTerm
        if replica.table.epoch != term:
            self._measured_at = None
            if now - self._epoch_proposed_at >= REPEAT_S:
                self._epoch_proposed_at = now
                self._propose(replica, ("reign", term), _ignore)
        elif self._measured_at is None:
            self._measured_at = now
        elif now - self._measured_at >= TICK_S:
            delta_ms = int((now - self._measured_at) * 1000)
            self._measured_at = now
            table = replica.table
            command = ("tick", term, delta_ms, table.ticks, table.digest)
            self._propose(replica, command, _ignore)

    def _check_clock(self, replica: ViewReplica) -> None:
        """Log once that our wall clock is wrong, and once that it is right again."""
        problem = clock_problem(replica.table.clocks_ahead().get(self._setup.me))
        if problem is not None and not self._clock_is_wrong:
            self._log(problem)
        elif problem is None and self._clock_is_wrong:
            self._log("The clock agrees with the other nodes' again.")
        self._clock_is_wrong = problem is not None

    def _announce(self, replica: ViewReplica, now: float) -> None:
        pause_s = ANNOUNCE_S if self._setup.me in replica.table.nodes else REPEAT_S
        if self.announcement and replica.leader and now - self._announced_at >= pause_s:
            self._announced_at = now
            self._check_clock(replica)
            self._propose(replica, ("node", self._setup.me, self.announcement), _ignore)

    # ---- requests

    def lease(self, action: str, fields: Sequence[Any], answer: Answer) -> None:
        """Request a lease. The action and fields are those of `table.check_lease`.

        The answer is an outcome, `NotReady` (nothing was done) or `OutcomeUnknown`. Repeating a
        request with the same holder and token is harmless.
        """
        try:
            check_lease(fields)
        except ValueError as error:
            answer(ConfigError(f"{error}"))
            return
        replica = self._replica
        if replica is None or not replica.leader:
            answer(NotReady(f"The cluster view is down: {self.problem}."))
            return
        if len(self._waiting) >= limits.VIEW_REQUESTS_WAITING_MAX:
            answer(Throttled("Too many lease requests wait for the cluster view of this node."))
            return

        def checked(result: LeaseResult | AegisError) -> None:
            if isinstance(result, LeaseResult) and result.kind == REFUSED:
                result = NotReady("The cluster view has just begun, or has too many leases.")
            answer(result)

        self._propose(replica, (action, *fields), checked)

    @property
    def problem(self) -> str:
        """The reason why the view is down on this node; empty while it is up."""
        replica = self._replica
        if replica is None:
            return self._why
        if replica.failures:
            return f"the library fails ({replica.failure})"
        if not replica.leader:
            return "no leader is known" if replica.hasQuorum else "too few of its nodes are heard"
        # A blank replica has restarted without state, and may not vote yet.
        if replica.blank or not replica.table.epoch:
            return "it is starting"
        return ""

    def described(self) -> dict[str, Any]:
        """Return the whole view as plain values, for `aegis cluster status`."""
        replica = self._replica
        problem = self.problem
        table = ViewTable() if replica is None else replica.table
        ahead = table.clocks_ahead()
        return {
            "state": "down" if problem else "up",
            "why": problem or None,
            "role": self._role,
            "leader": 0 if replica is None else replica.leader,
            "voters": [] if replica is None else list(replica.voters),
            "reign": table.epoch,
            "clock_ms": table.clock_ms,
            "rebuilds": self.rebuilds,
            "nodes": [
                {
                    **record.announcement,
                    "node": node,
                    "up": table.is_up(record),
                    "clock_ahead_ms": ahead.get(node),
                }
                for node, record in sorted(table.nodes.items())
            ],
            "leases": [
                [name, lease.holder, lease.token, lease.expires_ms - table.clock_ms]
                for name, lease in sorted(table.leases.held.items())
            ],
        }

    @property
    def _role(self) -> str:
        if self._replica is None:
            return "none"
        if self._setup.me not in self._replica.voters:
            return "reader"
        return "leader" if self._replica.leads else "follower"


def _ignore(_result: LeaseResult | AegisError) -> None:
    """Ignore the answer, because the command is repeated soon anyway."""
