"""Requests to the leader of a partition, which are repeated over any number of leader changes.

The idea: the client guesses the leader, and a refusal corrects the guess, so an attempt may go to
the wrong replica. A request is sent again after a lost reply, so it must be safe to repeat.

The rule it protects: the caller learns whether the request may have been executed. `RequestTimeout`
means that it was not; `OutcomeUnknown` means that this is not known.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar

from aegis_cluster.client.connection.cluster import CONNECT_S, ClusterClient, Pause
from aegis_cluster.client.connection.failures import better, is_passing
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
    from collections.abc import Awaitable, Callable

    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo

T = TypeVar("T")

HELD_S: Final = 0.003
HELD_S_MAX: Final = 0.05
"""The longest pause between attempts to use an event stream that a transaction holds. That usually
takes a few milliseconds."""


async def ask_leader(
    cluster: ClusterClient,
    find: Callable[[], Awaitable[TopicInfo]],
    partition: int,
    ask: Callable[[ShardAddress, LogId, float], Awaitable[T]],
    deadline: float,
    *,
    try_s: float,
    is_question: bool = False,
    knows_repeats: bool = True,
    on_failure: Callable[[AegisError], None] | None = None,
) -> T:
    """Call `ask` with the leader's address, the partition's log and a deadline until it succeeds.

    find: returns the topic; called before each attempt. try_s: the seconds to wait for one leader.
    is_question: whether the request changes nothing, so that a lost reply does no harm.
    knows_repeats: whether the leader recognises a repeated request. If it does not, a refusal after
    a lost reply becomes `OutcomeUnknown`, because the first request may have succeeded.
    on_failure: gets the failure of each attempt that is followed by another.
    Raises the leader's refusal, `RequestTimeout`, `OutcomeUnknown`.
    """
    pause = Pause(deadline)
    held = Pause(deadline, first_s=HELD_S, longest_s=HELD_S_MAX)
    is_unsure = False
    best: AegisError | None = None
    while True:
        info = await find()
        log = info.partitions[partition].log_id
        leader = cluster.metadata.address_of(info, partition)
        failure: AegisError
        try:
            if leader is None:
                raise Unavailable("The cluster's nodes are not known yet.")
            return await ask(leader, log, min(deadline, cluster.now() + try_s))
        except NotLeader as error:
            failure = error
            cluster.metadata.note_leader(log, error.details.get("leader"))
        except (StreamHeld, Throttled) as error:
            failure = error
        except AegisError as error:
            failure = error
            is_lost = isinstance(error, OutcomeUnknown)
            if not is_passing(error):
                if is_unsure and not knows_repeats:
                    raise OutcomeUnknown(
                        f"The reply to an earlier try was lost, and now: {error}"
                    ) from error
                raise
            is_unsure |= is_lost and not is_question
            if leader is not None:
                cluster.metadata.forget_leader(log)
        best = better(best, failure)
        if cluster.now() >= deadline:
            break
        if on_failure is not None:
            on_failure(failure)
        if isinstance(failure, StreamHeld):
            await held.wait()
            continue
        await pause.wait()
        try:
            await cluster.refresh([info.name], min(deadline, cluster.now() + CONNECT_S))
        except AegisError as error:  # for a moment, no node may know the leader
            if isinstance(error, WrongCluster) and not is_unsure:
                raise  # at every address
    place = f"{info.name}/{partition}"
    why = why_no_leader(cluster, place, best)
    if is_unsure:
        raise OutcomeUnknown(f"The leader of {place} did not answer in time: {why}") from best
    if isinstance(failure, StreamHeld):
        raise failure
    what = (
        "has refused until the deadline"
        if isinstance(best, Throttled)
        else "could not be reached in time"
    )
    raise RequestTimeout(f"The leader of {place} {what}: {why}") from best


def why_no_leader(cluster: ClusterClient, place: str, best: AegisError) -> str:
    """The reason for the error at a deadline, from the best failure of a partition's replicas."""
    if isinstance(best, NotLeader) and not best.details.get("leader"):
        explain = f"`aegis explain partition {place}` says why."
        return f"Its replicas that answer know no leader.{cluster.absent()} {explain}"
    return f"{best}{cluster.absent()}"
