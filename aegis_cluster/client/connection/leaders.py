"""Requests to the leader of a partition, which are repeated over any number of leader changes.

The idea: the client guesses the leader, and a refusal corrects the guess, so an attempt may go to
the wrong replica. A request is sent again after a lost reply, so it must be safe to repeat.

The rule it protects: the caller learns whether the request may have been executed. `RequestTimeout`
means that it was not; `OutcomeUnknown` means that this is not known.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.client.connection.cluster import CONNECT_S, ClusterClient
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.connection.retries import FailedAttempts, retry_until
from aegis_cluster.errors import (
    AegisError,
    NotLeader,
    OutcomeUnknown,
    RequestTimeout,
    StreamHeld,
    Throttled,
    Unavailable,
    WrongCluster,
)

if TYPE_CHECKING:
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.base import Message, Request


async def ask_leader[T](
    cluster: ClusterClient,
    find: Callable[[], Awaitable[TopicInfo]],
    partition: int,
    ask: Callable[[ShardAddress, LogId, float], Awaitable[T]],
    deadline: float,
    *,
    try_s: float,
    is_read: bool = False,
    knows_repeats: bool = True,
    on_failure: Callable[[AegisError], None] | None = None,
) -> T:
    """Call `ask` with the leader's address, the partition's log and a deadline until it succeeds.

    find: returns the topic; called before each attempt.
    try_s: the seconds to wait for one leader.
    is_read, knows_repeats: whether the request changes nothing; whether leaders deduplicate it.
    on_failure: gets the failure of each attempt before the deadline.

    Raises the leader's refusal, `RequestTimeout`, `OutcomeUnknown`.
    """
    info = await find()

    async def ask_once(failures: FailedAttempts) -> T:
        nonlocal info
        if failures.count:
            info = await find()
        log = info.partitions[partition].log_id
        metadata = cluster.metadata
        leader = metadata.address_of(info, partition)
        try:
            if leader is None:
                raise Unavailable("The cluster's nodes are not known yet.")
            return await ask(leader, log, min(deadline, cluster.now() + try_s))
        except AegisError as error:
            if not is_transient(error):
                raise
            if isinstance(error, NotLeader):
                metadata.note_leader(log, error.details.get("leader"))
            elif leader is not None and not isinstance(error, StreamHeld | Throttled):
                metadata.forget_leader(log)
            if on_failure is not None and cluster.now() < deadline:
                on_failure(error)
            raise

    async def refresh(failures: FailedAttempts) -> None:
        if isinstance(failures.last, StreamHeld):
            return
        is_named = isinstance(failures.last, NotLeader) and failures.last.details.get("leader")
        update = cluster.catch_up if is_named else cluster.refresh
        try:
            await update([info.name], min(deadline, cluster.now() + CONNECT_S))
        except AegisError as error:  # for a moment, no node may know the leader
            if isinstance(error, WrongCluster) and not failures.is_unsure:
                raise  # at every address

    def ask_in_time() -> Awaitable[T]:
        return retry_until(
            deadline,
            ask_once,
            lambda failures: _late(cluster, f"{info.name}/{partition}", failures),
            is_read=is_read,
            knows_repeats=knows_repeats,
            before_again=refresh,
        )

    delays = cluster.delays
    deadline = max(deadline, delays.until)  # a quota has delayed an earlier step of the call
    span_s = deadline - cluster.now()
    before_s = delays.total_s
    try:
        return await ask_in_time()
    except RequestTimeout:  # it had no effect, and may have waited behind delayed requests
        if delays.total_s == before_s:
            raise
    deadline = cluster.now() + min(span_s, delays.total_s - before_s)
    return await ask_in_time()


def _late(cluster: ClusterClient, partition: str, failures: FailedAttempts) -> AegisError:
    why = why_no_leader(cluster, partition, failures.best)
    if failures.is_unsure:
        return OutcomeUnknown(f"The leader of {partition} did not answer in time: {why}")
    if isinstance(failures.last, StreamHeld):
        return failures.last
    if isinstance(failures.best, Throttled):
        return RequestTimeout(
            f"The leader of {partition} has rejected the request until the deadline: {why}"
        )
    return RequestTimeout(f"The leader of {partition} could not be reached in time: {why}")


def why_no_leader(cluster: ClusterClient, partition: str, best: AegisError | None) -> str:
    """The reason for the error at a deadline, from the most informative failure (`best`)."""
    if isinstance(best, NotLeader) and not best.details.get("leader"):
        explain = f"`aegis explain partition {partition}` says why."
        return f"Its replicas that answer know no leader.{cluster.unreachable_hint()} {explain}"
    return f"{best or 'The deadline passed before it could be asked.'}{cluster.unreachable_hint()}"


def same_topic(
    cluster: ClusterClient, info: TopicInfo, deadline: float
) -> Callable[[], Awaitable[TopicInfo]]:
    """A `find` for `ask_leader` that refuses a later topic with the same name."""

    async def find() -> TopicInfo:
        topic = await cluster.topic(info.name, deadline)
        if topic.identity != info.identity:
            raise cluster.topic_gone_error(info.name)
        return topic

    return find


async def ask_partition[R: "Message"](
    cluster: ClusterClient,
    info: TopicInfo,
    partition: int,
    request: Request[R],
    deadline: float,
    *,
    try_s: float,
    parts: Sequence[bytes] = (),
) -> R:
    """Ask the leader of a partition, and never that of a later topic with the same name."""
    find = same_topic(cluster, info, deadline)

    return await ask_leader(
        cluster,
        find,
        partition,
        lambda leader, _, until: cluster.ask(leader.endpoint, request, until, parts=parts),
        deadline,
        try_s=try_s,
    )
