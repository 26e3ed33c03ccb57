"""Moves the facts of ledgers to `__later+`, which keeps them on disk, and finds them again.

The rule it protects: a fact is in its ledger, on disk or in both until it is forgotten. Filing one
twice does no harm, because the highest version counts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.broker.subscriptions.commands import Filed
from aegis_cluster.broker.subscriptions.tasks.desk import Found
from aegis_cluster.broker.subscriptions.tasks.ledger import in_pages
from aegis_cluster.broker.transactions.leaders import Leaders
from aegis_cluster.errors import AegisError, NotReady, Refused, StorageFailed
from aegis_cluster.ids import LATER_TOPIC
from aegis_cluster.limits import KIB, MIB, TASK_KEPT_MS_MAX
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.delayed import SCHEDULE, Schedule
from aegis_cluster.wire.messages.tasks import FACTS, FiledFacts, FileFacts, FindFacts, read_part
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.subscriptions.tasks.desk import Desk
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.messages.base import Request
    from aegis_cluster.wire.messages.tasks import Fact
    from aegis_cluster.wire.protocol import Reply

EVERY_MS = 1_000
"""Most results are asked for sooner, and so are found in memory."""
AT_ONCE_BYTES = 2 * MIB
RECORD_BYTES: Final = 32 * KIB
"""The facts that are stored, and read, as one delayed message."""
CALL_MS: Final = 2_000


class Filing:
    """Files and finds the facts of all ledgers of one shard."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._leaders = Leaders(env)

    def call(
        self,
        log: LogId,
        request: Request[Any],
        done: Callable[[Reply | AegisError], None],
        parts: Sequence[bytes] = (),
    ) -> None:
        """Try once to ask the leader of a log."""

        def answered(reply: Reply | AegisError) -> None:
            if isinstance(reply, AegisError):
                self._leaders.failed(log, reply)
            done(reply)

        if (leader := self._leaders.of(log)) is None:
            done(NotReady("This node does not know the partition."))
        else:
            self._env.call(leader, request, answered, wait_ms=CALL_MS, parts=parts)

    def log_for(self, topic: str) -> LogId | None:
        """Return the log that has a topic's facts; None if there is none yet."""
        later = self._env.table.topics.get(LATER_TOPIC)
        if later is None:
            return None
        return later.partitions[partition_for(topic.encode(), len(later.partitions))].log_id

    def file(self, desk: Desk) -> None:
        """File the oldest committed facts of a ledger, if it is time."""
        now_ms = self._env.now_ms
        committed = desk.coordinator.fold.table.ledgers.get(desk.key)
        if desk.is_sending or committed is None or not desk.ledger.facts:
            desk.file_ms = desk.file_ms if desk.ledger.facts else now_ms + EVERY_MS
            return
        log = self.log_for(desk.key.topic)
        if log is None or (now_ms < desk.file_ms and desk.ledger.size < AT_ONCE_BYTES):
            return
        unfiled = [fact for fact in committed.all_facts() if fact.version > desk.filed]
        unfiled.sort(key=lambda fact: fact.version)
        facts = next(in_pages(unfiled, AT_ONCE_BYTES), None)
        if facts is None or committed.stand != desk.ledger.stand:
            return

        def done(reply: Reply | AegisError | None) -> None:
            desk.is_sending = False
            if not isinstance(reply, AegisError) and _is_usable(desk):
                desk.file_ms = self._env.now_ms + EVERY_MS
                with suppress(Refused):  # they are filed again
                    desk.append([Filed(desk.key, facts[-1].version)])
                    self.file(desk)

        target = desk.ledger.stand.log
        desk.is_sending = True
        if rows := _rows(facts, target):
            self.call(log, FileFacts(log, target, desk.key.topic), done, [encode_batch(rows)])
        else:
            done(None)

    def find(
        self,
        desk: Desk,
        keys: Sequence[str],
        size: int,
        then: Callable[[Found], None],
        otherwise: Callable[[AegisError], None],
    ) -> None:
        """Call `then` with all facts of these tasks, once the coordinator has confirmed that it
        leads. `otherwise` also gets what `then` raises.

        size: see `FindFacts`.
        """
        found = Found(desk, keys)
        log = self.log_for(desk.key.topic)

        def answered(reply: Reply | AegisError | None) -> None:
            try:
                if isinstance(reply, AegisError) or not _is_usable(desk):
                    why = reply if isinstance(reply, AegisError) else "They have moved."
                    raise NotReady(f"The states of tasks cannot be read now. {why}")
                if not found.is_complete(desk):
                    self.find(desk, keys, size, then, otherwise)
                    return
                if reply is not None:
                    found.add(read_part(FACTS, read(FiledFacts, reply.fields).facts))
                desk.coordinator.at(self._env.now_ms)
                then(found)
            except StorageFailed:
                raise
            except AegisError as error:
                otherwise(error)

        if log is None and desk.is_written:
            raise NotReady(f"This node does not know {LATER_TOPIC} yet.")
        confirmed = partial(answered, None)
        if log is not None and keys:
            request = FindFacts(log, desk.ledger.stand.log, tuple(keys), size)
            confirmed = partial(self.call, log, request, answered)
        desk.coordinator.partition.on_read(confirmed, otherwise)


def _is_usable(desk: Desk) -> bool:
    coordinator = desk.coordinator
    return coordinator.is_current and coordinator.desks.get(desk.key) is desk and desk.is_here


def _rows(facts: Sequence[Fact], target: LogId) -> list[Row]:
    """Return delayed messages with the facts, each of which is due when its facts are forgotten."""
    alike: defaultdict[int, list[Fact]] = defaultdict(list)
    for fact in facts:
        if fact.keep_ms:
            alike[fact.keep_ms.bit_length()].append(fact)
    rows: list[Row] = []
    for page in (page for group in alike.values() for page in in_pages(group, RECORD_BYTES)):
        keep_ms = min(TASK_KEPT_MS_MAX, max(fact.keep_ms for fact in page))
        schedule = Schedule(target, keep_ms, None, 0, None, msgspec.msgpack.encode(page), [])
        rows.append((0, None, SCHEDULE.encode(schedule), []))
    return rows
