"""Writes the denied requests and administrative changes of a shard and of gateways to the audit
topic.

Each shard sends its entries to the topic's leader, again and again until they are committed. So an
entry may be there twice, and those of a process that is killed may be missing.

The rule it protects: only shards write to the topic.
"""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from aegis_cluster.cluster.audit_topic import create_audit_topic
from aegis_cluster.errors import AegisError, NotReady
from aegis_cluster.ids import AUDIT_TOPIC
from aegis_cluster.security.acl.model import Mode
from aegis_cluster.wire.audit_trail import AuditQueue, event_of
from aegis_cluster.wire.batch import batch_header, encode_batch
from aegis_cluster.wire.messages.audit import RecordAudit
from aegis_cluster.wire.messages.base import EmptyReply

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.ids import LogId
    from aegis_cluster.security.acl.authorizer import AuditEvent
    from aegis_cluster.wire.messages.audit import AuditEntry
    from aegis_cluster.wire.protocol import Reply

ANSWER_MS: Final = 5_000
RETRY_MS: Final = 200
AGE_MS_MAX: Final = 365 * 24 * 3_600_000

log = logging.getLogger(__name__)


class Audit:
    """The audit trail of one shard."""

    def __init__(self, env: Environment, controller: Controller) -> None:
        self._env = env
        self._controller = controller
        self._queue = AuditQueue()
        self._entries: list[AuditEntry] = []
        """The entries that are being sent; their ages are those at `_taken_ms`."""
        self._taken_ms = 0
        self._send_ms: int | None = 0
        """The earliest time for the next request; None while one is under way."""
        self._tries = 0
        self._has_warned = False
        env.authorizer.listeners.append(self._record)
        env.registry.register(
            handlers={RecordAudit: self._from_gateway},
            peer_handlers={RecordAudit: self._append},
            tick=self._tick,
        )

    def _record(self, event: AuditEvent) -> None:
        self._queue.record(event_of(event, "native"), self._env.now_ms)

    def _from_gateway(self, exchange: Exchange, request: RecordAudit) -> None:
        if self._env.metadata.acls.mode is not Mode.OFF or self._log_id() is not None:
            for event, times, age_ms in request.entries:
                self._queue.record(event, self._env.now_ms - age_ms, times)
        exchange.reply(EmptyReply())

    def _log_id(self) -> LogId | None:
        topic = self._env.metadata.topics.get(AUDIT_TOPIC)
        return topic.partitions[0].log_id if topic and not topic.role.is_writable else None

    def _tick(self) -> None:
        env = self._env
        log_id = self._log_id()
        if log_id is None:
            if env.metadata.acls.mode is not Mode.OFF or self._queue:
                self._ensure_topic()
        elif self._send_ms is not None and env.now_ms >= self._send_ms:
            if not self._entries and self._queue:
                self._entries = self._queue.take(env.now_ms)
                self._taken_ms = env.now_ms
            if self._entries:
                self._send(log_id)

    def _ensure_topic(self) -> None:
        env = self._env
        if AUDIT_TOPIC not in env.metadata.topics:
            if env.controller == env.own_peer_key:
                self._controller.submit(
                    lambda table: create_audit_topic(table, env.unreachable_or_full_nodes()),
                    lambda *_: None,
                )
        elif not self._has_warned:
            self._has_warned = True
            log.warning("Nothing is audited until the user's topic %s is deleted.", AUDIT_TOPIC)

    def _send(self, log_id: LogId) -> None:
        env = self._env
        local = env.partitions.get(log_id)
        replicas = env.replicas_of(log_id)
        leader = (local and local.replica.connected_leader) or replicas[self._tries % len(replicas)]
        waited_ms = env.now_ms - self._taken_ms
        entries = [entry._replace(age_ms=entry.age_ms + waited_ms) for entry in self._entries]
        self._send_ms = None
        key = env.shard_of(leader.node, log_id)
        env.call(key, RecordAudit(entries), self._answered, wait_ms=ANSWER_MS)

    def _answered(self, reply: Reply | AegisError) -> None:
        if isinstance(reply, AegisError):
            self._tries += 1
            self._send_ms = self._env.now_ms + RETRY_MS
        else:
            self._entries = []
            self._send_ms = 0

    def _append(self, exchange: Exchange, request: RecordAudit) -> None:
        log_id = self._log_id()
        if log_id is None or not request.entries:
            raise NotReady("This node knows no audit topic.")
        partition = self._env.leader(log_id)
        now_ms = partition.time.now()
        batch = encode_batch(
            [(now_ms, None, _json(entry, now_ms), []) for entry in request.entries]
        )
        index = partition.append(batch, batch_header(batch)).index
        partition.on_commit(index, lambda: exchange.reply(EmptyReply()), exchange.refuse)


def _json(entry: AuditEntry, now_ms: int) -> bytes:
    at_ms = max(0, now_ms - min(entry.age_ms, AGE_MS_MAX))
    time = datetime.fromtimestamp(at_ms / 1_000, UTC).isoformat(timespec="milliseconds")
    return json.dumps({"time": time, **entry.event._asdict(), "times": entry.times}).encode()
