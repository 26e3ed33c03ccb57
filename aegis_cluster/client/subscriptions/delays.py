"""Refuses a redelivery delay that would end after retention has removed the message.

Only `retention` can be foreseen. A message that goes in another way is reported as lost.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics import arguments
from aegis_cluster.basics.quantities import duration_text
from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import AegisError, ConfigError, Misuse
from aegis_cluster.limits import NACK_DELAY_MS_MAX

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.client.subscriptions.holdings import MessageLock
    from aegis_cluster.client.subscriptions.record_reader import RecordReader

LOOK_UP_S: Final = 1.0
"""The longest wait for the age of the messages, and for the present settings."""
CLOCKS_MS: Final = 60_000  # the allowance for clock skew


def delay_ms_of(delay: Seconds) -> int:
    """Convert the delay that a program has given. Raises `Misuse`."""
    delay_ms = round(arguments.seconds(delay, "delay") * 1000)
    if not 0 <= delay_ms <= NACK_DELAY_MS_MAX:
        raise Misuse(f"delay = {delay}: a message may wait for 0 s to 30 days (2592000).")
    return delay_ms


async def check_delay(
    calls: SubscriptionCalls,
    reader: RecordReader,
    locks: Sequence[MessageLock],
    delay_ms: int,
    deadline: float,
) -> None:
    """Raise `ConfigError` if the topic does not promise to keep these messages for the delay. The
    usual case needs no request."""
    cluster = calls.cluster
    topic = calls.topic
    if not locks or (retention_ms := _retention_ms(calls)) is None:
        return
    deadline = min(deadline, cluster.now() + LOOK_UP_S)
    age_ms = await _age_ms(reader, locks, deadline)
    if age_ms > 2 * retention_ms + CLOCKS_MS:
        age_ms = 0  # no message gets so old: a clock is wrong, and retention does not go by it
    if age_ms + delay_ms <= retention_ms:
        return
    with suppress(AegisError):  # the retention may have been raised a moment ago
        await cluster.refresh([topic], deadline)
    retention_ms = _retention_ms(calls)
    if retention_ms is not None and age_ms + delay_ms > retention_ms:
        left_ms = max(0, retention_ms - age_ms)
        raise ConfigError(
            f"A delay of {duration_text(delay_ms)} is longer than {topic} keeps the message: its"
            f" retention of {duration_text(retention_ms)} ends in {duration_text(left_ms)}. Nothing"
            " was changed. Use a shorter delay, raise the retention, or set keep_unfinished.",
            key="delay",
            at_most=left_ms / 1000,
        )


def _retention_ms(calls: SubscriptionCalls) -> int | None:
    info = calls.cluster.metadata.topics.get(calls.topic)
    return info.settings.retention_ms if info is not None and info.settings.deletes else None


async def _age_ms(reader: RecordReader, locks: Sequence[MessageLock], deadline: float) -> int:
    """The time since the oldest of these messages was stored; 0 if that cannot be found out."""
    oldest = {lock.log: lock.offset for lock in sorted(locks, reverse=True)}
    since_ms = present_ms = now_ms()
    for log, offset in oldest.items():
        with suppress(AegisError):
            stored_ms = await reader.appended_ms(log, offset, deadline)
            since_ms = min(since_ms, stored_ms or present_ms)
    return present_ms - since_ms
