"""Coordinates the transactions of one partition of `__transactions` while this shard leads it.

It appends what `decisions` returns and answers once that is committed. Then it sends markers to all
participating logs, and repeats them until each log has confirmed its own. A new coordinator
continues this.

The rules it protects: no answer is sent that depends on an uncommitted command, and no marker is
sent before its decision is committed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.deadlines import Deadlines
from aegis_cluster.broker.command_log import SpeculativeCoordinator
from aegis_cluster.broker.transactions import decisions, recovered
from aegis_cluster.broker.transactions.commands import Finish
from aegis_cluster.broker.transactions.decisions import TransactionInProgress
from aegis_cluster.broker.transactions.markers import MarkerToSend
from aegis_cluster.broker.transactions.table import TransactionStateMachine
from aegis_cluster.errors import AegisError, NoOpenTransaction, NotReady, Refused
from aegis_cluster.limits import TRANSACTIONAL_ID_EXPIRY_MS
from aegis_cluster.wire.messages.base import EmptyReply
from aegis_cluster.wire.messages.transactions import (
    Begun,
    EndResult,
    Phase,
    Verified,
    VerifyTransaction,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.transactions.commands import Participant, TransactionCommand
    from aegis_cluster.broker.transactions.markers import MarkerSender
    from aegis_cluster.broker.transactions.table import Transaction
    from aegis_cluster.cluster.metadata import Recovery
    from aegis_cluster.ids import LogId, LogIndex, ProducerId
    from aegis_cluster.wire.messages.transactions import (
        AbortTransaction,
        BeginProducer,
        EndTransaction,
        JoinTransaction,
        ProducerIdAndEpoch,
        ReleaseProducer,
    )

EXPIRE_EVERY_MS: Final = 100
FORGET_AT_ONCE: Final = 500
"""The expired transactional ids that one frame deletes."""
RETRY_MS: Final = 100
"""The delay before a marker is sent again."""
WAIT_TIMEOUT_MS: Final = 2_000
"""The longest time that a producer waits for the markers when it ends a transaction. A log without
a leader may get its marker later; the decision stands all the same."""


@dataclass(slots=True)
class _Ending:
    """A decided transaction whose markers are being sent."""

    identity: ProducerIdAndEpoch
    left: set[Participant]
    under_way: set[Participant] = field(default_factory=set)
    retry_ms: int = 0


@dataclass(slots=True)
class _WaitingRequest:
    """A request that continues once the current transaction has ended."""

    exchange: Exchange
    deadline_ms: int
    again: Callable[[], None]


class TransactionCoordinator(SpeculativeCoordinator[TransactionStateMachine]):
    """The transactional ids of one partition, for one term of its leadership.

    producers_are_dead: the producers of all transactions in the log have ended, but for those that
        keep their epoch: they are other programs, and may come back.
    """

    def __init__(
        self,
        partition: Partition,
        *,
        sender: MarkerSender,
        fresh_id: Callable[[], ProducerId],
        now_ms: int,
        producers_are_dead: bool = False,
        recoveries: Callable[[], Mapping[LogId, Recovery]] = dict,
    ) -> None:
        super().__init__(partition, partition.state.of(TransactionStateMachine), now_ms)
        self._sender = sender
        self._fresh_id = fresh_id
        self._recoveries = recoveries
        self._next_check_ms = now_ms
        self._open_since: dict[tuple[ProducerIdAndEpoch, int | None], int] = {}
        """When each open transaction began, by the shard's clock. Like the producers on this
        machine, that clock pauses while the machine is suspended."""
        transactions = self.state_machine.table.transactions
        self._last_use = Deadlines((name, txn.touched_ms) for name, txn in transactions.items())
        """Each id by the append time of one of its commands. It may have had later ones."""
        unfinished = [txn for txn in transactions.values() if txn.phase is not Phase.IDLE]
        opened = [txn for txn in unfinished if txn.phase is Phase.OPEN]
        self._open = dict.fromkeys(txn.name for txn in opened)
        """The ids that may have an open transaction."""
        self._abandoned = {
            txn.identity for txn in opened if producers_are_dead and txn.serial is None
        }
        self._endings: dict[str, _Ending] = {}
        self._end_requests: defaultdict[str, list[_WaitingRequest]] = defaultdict(list)
        """Requests to end a transaction, which are answered once all markers are written."""
        self._waiting: defaultdict[str, list[_WaitingRequest]] = defaultdict(list)
        for name in sorted(txn.name for txn in unfinished):
            self._finish(name)
        self._forget_expired()  # a short script may end before the first tick

    # ---- requests: each answers through its exchange or raises an error

    def begin(
        self, exchange: Exchange, request: BeginProducer, deadline_ms: int | None = None
    ) -> None:
        """Reply with the producer's identity once the previous producer's transaction has ended."""
        name = request.key
        deadline_ms = deadline_ms or self._now_ms + exchange.wait_ms
        try:
            txn = self._owned(name)
            commands = decisions.begin(txn, request, self._fresh_id)
            self._append(name, commands)
            if txn is not None and txn.phase is Phase.OPEN:
                raise TransactionInProgress("Its predecessor's transaction is being ended.")
        except TransactionInProgress:
            again = partial(self.begin, exchange, request, deadline_ms)
            self._waiting[name].append(_WaitingRequest(exchange, deadline_ms, again))
            return
        except Refused as refusal:
            self.refuse(name, exchange, refusal)
            return
        now = self.state_machine.get(name)
        reply = (
            EmptyReply()
            if now is None
            else Begun(producer=now.identity.producer, epoch=now.identity.epoch)
        )
        self.answer(name, exchange, reply, is_proposer=True)

    def join(
        self,
        exchange: Exchange,
        request: JoinTransaction | VerifyTransaction,
        participants: Sequence[Participant],
        deadline_ms: int | None = None,
    ) -> None:
        """Reply once all these logs have joined the transaction."""
        name = request.key
        deadline_ms = deadline_ms or self._now_ms + exchange.wait_ms
        try:
            commands = decisions.join(name, self._owned(name), request.identity, participants)
            self._append(name, commands)
        except TransactionInProgress:
            again = partial(self.join, exchange, request, participants, deadline_ms)
            self._waiting[name].append(_WaitingRequest(exchange, deadline_ms, again))
        except Refused as refusal:
            self.refuse(name, exchange, refusal)
        else:
            is_log = isinstance(request, VerifyTransaction)
            reply = (
                Verified(serial=self.state_machine.get(name).serial or 0)
                if is_log
                else EmptyReply()
            )
            self.answer(name, exchange, reply, is_proposer=True)

    def end(self, exchange: Exchange, request: EndTransaction) -> None:
        """Reply with the decision and the next transaction's identity.

        The decision may be an earlier and different one. Epoch -1 means that another producer has
        taken over.
        """
        name = request.key
        identity = request.identity
        self._append(name, self._lost(name, self.state_machine.get(name)))
        txn = self.state_machine.get(name)
        serial = request.serial if isinstance(request.serial, int) else None
        end = (
            decisions.end_epoch
            if request.raises_epoch is True
            else partial(decisions.end, serial=serial)
        )
        try:
            commands, decided = end(
                name, txn, identity, self._fresh_id, committed=request.committed
            )
            self._append(name, commands)
        except Refused as refusal:
            self.refuse(name, exchange, refusal)
            return
        after = self.state_machine.get(name)
        outcome = decided or (after.outcome_of(identity) if after is not None else None)
        if after is None or outcome is None:
            raise NotReady("The transaction is not known; ask again.")
        following = decisions.next_identity_of(after, outcome)
        result = EndResult(
            committed=outcome.committed,
            reason=outcome.reason,
            next_producer=following.producer,
            next_epoch=following.epoch,
        )
        if not after.is_decided:
            self.answer(name, exchange, result, is_proposer=True)
            return
        reply = partial(self._answer_decided, name, identity, after.serial, exchange, result)
        self._end_requests[name].append(
            _WaitingRequest(exchange, self._now_ms + WAIT_TIMEOUT_MS, reply)
        )

    def abort(self, exchange: Exchange, request: AbortTransaction) -> None:
        """Reply once the open transaction is aborted and all its markers are written."""
        name = request.key
        try:
            txn = self.state_machine.get(name)
            self._append(name, decisions.abort(txn, name, request.identity, self._fresh_id))
        except Refused as refusal:
            self.refuse(name, exchange, refusal)
            return
        reply = partial(self.answer, name, exchange, EmptyReply(), is_proposer=True)
        self._waiting[name].append(
            _WaitingRequest(exchange, self._now_ms + exchange.wait_ms, reply)
        )

    def release(self, exchange: Exchange, request: ReleaseProducer) -> None:
        """Delete a transactional id that its producer has no further use for."""
        name = request.key
        self._append(name, decisions.release(self.state_machine.get(name), request.identity))
        self.answer(name, exchange, EmptyReply(), is_proposer=True)

    def verify(self, exchange: Exchange, request: VerifyTransaction) -> None:
        """Reply with the serial if the committed state shows this log in an open transaction.

        Refuses only after this replica has confirmed that it still leads. Raises `NotLeader`.
        """

        def answer() -> Verified:
            if not self._takes_part(request):
                txn = self.state_machine.table.transactions.get(request.key)
                decisions.check_owner(request.key, txn, request.identity)
                raise NoOpenTransaction(
                    f"The open transaction of {request.key!r} does not include this partition. Let"
                    " it join first.",
                    transactional_id=request.key,
                )
            return Verified(serial=self.state_machine.table.transactions[request.key].serial or 0)

        if self._takes_part(request):
            exchange.reply(answer())
        else:
            self.read(exchange, answer)

    def refuse(self, name: str, exchange: Exchange, error: AegisError) -> None:
        """Confirm the leadership first: a replaced leader would fence an epoch that it has missed.

        Raises `NotLeader`.
        """
        self.partition.after_read_index(
            partial(super().refuse, name, exchange, error), exchange.refuse
        )

    def _owned(self, name: str) -> Transaction | None:
        """Return a transactional id, unless a recovery has fenced it. Raises `Refused`."""
        self._append(name, self._lost(name, self.state_machine.get(name)))
        txn: Transaction | None = self.state_machine.get(name)
        if txn is None or txn.phase is not Phase.IDLE:
            return txn
        recovery = self._recoveries().get(self.partition.log_id)
        return None if recovered.is_outdated(txn, recovery) else txn

    def _lost(self, name: str, txn: Transaction | None) -> list[TransactionCommand]:
        """Return the commands that abort a transaction which a recovery may have cut."""
        recoveries = self._recoveries()
        partition = self.partition
        if txn is None or not recoveries:
            return []
        if not recovered.must_abort(txn, partition.log_id, recoveries, partition.time.now()):
            return []
        return decisions.abort(
            txn, name, txn.identity, self._fresh_id, recovered.ABORTED_BY_RECOVERY
        )

    def _takes_part(self, request: VerifyTransaction) -> bool:
        txn = self.state_machine.table.transactions.get(request.key)
        if txn is None or txn.identity != request.identity or txn.phase is not Phase.OPEN:
            return False
        return any(participant.log == request.log for participant in txn.participants)

    def lacking_markers(self, name: str) -> frozenset[Participant]:
        """Return the logs of a decided transaction that have not confirmed their marker yet."""
        ending = self._endings.get(name)
        return frozenset() if ending is None else frozenset(ending.left)

    # ---- timeouts

    def tick(self, now_ms: int) -> None:
        """Abort timed-out transactions, repeat markers, and answer requests past their deadline."""
        self._now_ms = now_ms
        if now_ms < self._next_check_ms:
            return
        self._next_check_ms = now_ms + EXPIRE_EVERY_MS
        if self._open or self._open_since:
            self._abort_overdue(now_ms)
        if self._last_use:
            self._forget_expired()
        for name, ending in list(self._endings.items()):
            self._finish_if_done(name, ending)
            if ending.left - ending.under_way and ending.retry_ms <= now_ms:
                self._send(name, ending)
        if self._waiting or self._end_requests:
            self._end_waits(now_ms)

    def close(self) -> None:
        """Refer all waiting clients to the next coordinator, because leadership is lost."""
        for waiting in (*self._waiting.values(), *self._end_requests.values()):
            for request in waiting:
                request.exchange.refuse(self.partition.not_leader())
        # Late confirmations must have no effect, because a new coordinator may be active by then.
        self._endings.clear()

    def _abort_overdue(self, now_ms: int) -> None:
        age = self.partition.time.age
        open_since: dict[tuple[ProducerIdAndEpoch, int | None], int] = {}
        for name in list(self._open):
            txn = self.state_machine.table.get(name)
            is_committed = self.state_machine.get(name) is txn
            if txn is None or txn.phase is not Phase.OPEN:
                if is_committed:
                    del self._open[name]
                continue
            key = (txn.identity, txn.serial)
            since_ms = self._open_since.get(key, now_ms - age(txn.since_ms))
            open_since[key] = since_ms
            if is_committed:
                with suppress(Refused):  # a later tick decides again
                    self._append(name, self._overdue(name, txn, now_ms - since_ms))
        self._open_since = open_since

    def _forget_expired(self) -> None:
        """Delete the ids whose last command is old enough by the log's clock."""
        time = self.partition.time
        expired: dict[str, list[TransactionCommand]] = {}
        due_ms = time.ago(TRANSACTIONAL_ID_EXPIRY_MS)
        for name in self._last_use.pop_due(due_ms, FORGET_AT_ONCE):
            txn = self.state_machine.get(name)
            if txn is None:
                continue
            self._last_use.schedule(name, txn.touched_ms)
            if txn.phase is Phase.IDLE:
                unused_ms = time.age(txn.touched_ms)
                if commands := decisions.time_passed(txn, unused_ms, self._fresh_id):
                    expired[name] = commands
        if expired:
            with suppress(Refused):  # they stay due
                self.append_all(expired)
                for name in expired:
                    self._last_use.cancel(name)

    def _overdue(self, name: str, txn: Transaction, phase_ms: int) -> list[TransactionCommand]:
        """Return the commands that abort an open transaction, if it has to end."""
        if txn.identity in self._abandoned:
            return decisions.abort(
                txn, name, txn.identity, self._fresh_id, decisions.ABORTED_AT_EXIT
            )
        return self._lost(name, txn) or decisions.time_passed(txn, phase_ms, self._fresh_id)

    def _end_waits(self, now_ms: int) -> None:
        for name, request in _take_late(self._waiting, now_ms):
            request.exchange.refuse(NotReady(f"The last transaction of {name!r} has not ended."))
        for _, request in _take_late(self._end_requests, now_ms):
            request.again()

    # ---- markers of decided transactions

    def _finish(self, name: str) -> None:
        """Send the markers of a transaction whose decision is committed."""
        txn = self.state_machine.table.transactions.get(name)
        if txn is None or not txn.is_decided or name in self._endings:
            return
        ending = self._endings[name] = _Ending(txn.identity, set(txn.participants))
        self._send(name, ending)

    def _send(self, name: str, ending: _Ending) -> None:
        txn = self.state_machine.table.transactions.get(name)
        if txn is None or txn.identity != ending.identity or not txn.is_decided:
            self._endings.pop(name, None)
            return
        ending.retry_ms = self._now_ms + RETRY_MS
        marker = txn.marker(self.term % 2**31)
        markers = [
            MarkerToSend(participant, marker, self._marker_callback(name, ending, participant))
            for participant in sorted(ending.left - ending.under_way)
        ]
        ending.under_way.update(sent.participant for sent in markers)
        self._sender.send(markers)
        self._finish_if_done(name, ending)

    def _marker_callback(
        self, name: str, ending: _Ending, participant: Participant
    ) -> Callable[[bool], None]:
        def done(written: bool) -> None:
            ending.under_way.discard(participant)
            if written:
                ending.left.discard(participant)
                self._finish_if_done(name, ending)

        return done

    def _finish_if_done(self, name: str, ending: _Ending) -> None:
        if ending.left or self._endings.get(name) is not ending:
            return
        try:
            self._append(name, [Finish(name, *ending.identity)])
        except Refused:
            return  # a later tick or the next coordinator tries again
        del self._endings[name]
        for request in self._end_requests.pop(name, []):
            request.again()
        for request in self._waiting.pop(name, []):
            try:
                request.again()
            except AegisError as error:
                request.exchange.refuse(error)

    # ---- the log

    def _append(self, name: str, commands: Sequence[TransactionCommand]) -> None:
        if not commands:
            return
        index = self.append(name, commands)
        txn = self.state_machine.get(name)
        if txn is None:
            self._last_use.cancel(name)
            return
        self._last_use.schedule(name, txn.touched_ms)
        if txn.phase is Phase.OPEN:
            self._open[name] = None
        elif txn.is_decided:
            self._after_commit(index, name)

    def _after_commit(self, index: LogIndex, name: str) -> None:
        """Send the markers after this commit. If leadership is lost, the next coordinator does."""
        self.partition.on_commit(index, lambda: self._finish(name), lambda _: None)

    def _answer_decided(
        self,
        name: str,
        identity: ProducerIdAndEpoch,
        serial: int | None,
        exchange: Exchange,
        result: EndResult,
    ) -> None:
        """Reply at once if the decision is committed; later commands for this name need not be."""
        txn = self.state_machine.table.transactions.get(name)
        if txn is not None and txn.outcome_of(identity) is not None and txn.serial == serial:
            exchange.reply(result)
        else:
            self.answer(name, exchange, result, is_proposer=True)


def _take_late(
    waiting: dict[str, list[_WaitingRequest]], now_ms: int
) -> list[tuple[str, _WaitingRequest]]:
    """Remove and return the requests whose deadline has passed."""
    late = [
        (name, request)
        for name, all_ in waiting.items()
        for request in all_
        if request.deadline_ms <= now_ms
    ]
    for name in {name for name, _ in late}:
        waiting[name] = [request for request in waiting[name] if request.deadline_ms > now_ms]
        if not waiting[name]:
            del waiting[name]
    return late
