"""The idempotency keys of steps, which also name children."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from aegis_cluster.client.message import to_ms
from aegis_cluster.wire.task_header import RUN_HEADER

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage
    from aegis_cluster.client.workflows.calls import Call
    from aegis_cluster.client.workflows.replay import Replay


def key_of(message: LeasedMessage, replay: Replay, call: Call) -> str:
    """Return the key of all tries of a call."""
    # A task with a name gets its position later, and another one if a restore sends it again.
    name = message.task and message.task.header.terms.name
    if name and (header := message.headers.get(RUN_HEADER)) and replay.keys is None:
        run: tuple[object, ...] = (message.topic, name, header)
    else:
        time_ms = message.timestamp and to_ms(message.timestamp)
        run = (message.topic, message.partition, message.offset, time_ms)
    if replay.number_of_run:
        run += (replay.number_of_run,)
    return stable_key(*run, str(call.kind), replay.history.first_name_of(call), call.key_number)


def stable_key(*parts: object) -> str:
    """Return 32 hexadecimal digits that depend only on these numbers and texts."""
    return hashlib.blake2b(repr(parts).encode(), digest_size=16).hexdigest()
