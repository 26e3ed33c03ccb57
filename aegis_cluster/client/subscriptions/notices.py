"""The notices that a consumer gives its program besides messages: losses, limits and outages.

The rules it protects: a message that is not settled never leaves unnoticed, and no limit holds work
back in silence. An error is raised once for each time that its cause is met, so it does not outlive
that cause.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Final

from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.errors import AegisError, Throttled
from aegis_cluster.limits import (
    SUBSCRIPTION_CONSUMERS_MAX,
    SUBSCRIPTION_LANES_MAX,
    SUBSCRIPTION_PARKED_MAX,
    SUBSCRIPTION_READY_MAX,
    SUBSCRIPTION_UNSETTLED_MAX,
)
from aegis_cluster.wire.messages.subscriptions import NO_RESULT

LIMIT_OPTIONS: Final = ("limit", "limit_per_key", "rate_limit", "rate_limit_per_key")
"""The limits that a user has asked for, which are no problem."""
LIMITS: Final = {
    **{
        name: (f"Messages wait for its {name}.", "`aegis queue update` changes that option.")
        for name in LIMIT_OPTIONS
    },
    "paused": ("It is paused, so no message is delivered.", "`aegis queue resume` ends the pause."),
    "backlog": (
        f"The waiting messages have {SUBSCRIPTION_LANES_MAX:,} keys, or are several million, which"
        " is the limit, so later messages wait whatever their key or priority.",
        "Raise the limits of its keys, or give the largest tenants a topic of their own.",
    ),
    "results": (
        "The results of its tasks cannot be moved to disk, so no others begin.",
        "`aegis explain topic __later+` says why.",
    ),
    "unsettled": (
        f"{SUBSCRIPTION_UNSETTLED_MAX:,} messages are locked or delayed by nack, which is the"
        " limit, so no others are delivered until some are settled or due.",
        "Use shorter delays, or keep tasks with long delays in a topic of their own.",
    ),
    "look_ahead": (
        f"{SUBSCRIPTION_READY_MAX:,} messages wait for earlier ones of their key, or for their"
        " pinned consumer, which is the limit, so later messages of other keys wait too.",
        "Settle or park the messages at the head of these keys.",
    ),
    "parked": (
        f"{SUBSCRIPTION_PARKED_MAX:,} messages are parked, which is the limit, so park() is"
        " rejected and messages without attempts left are delivered again and again.",
        "Replay parked messages, or give the subscription a dead_letter topic.",
    ),
    "consumers": (
        f"It has {SUBSCRIPTION_CONSUMERS_MAX:,} consumers, which is the limit, so further ones are"
        " rejected.",
        "Let several tasks read from one consumer.",
    ),
}
"""The limits that a coordinator names, each with its effect and its remedy."""

log = logging.getLogger(__name__)


def limit_in_words(name: str) -> tuple[str, str]:
    """The effect and the remedy of a limit, which may be one of a newer release."""
    return LIMITS.get(name, (f"Its limit {name!r} is reached.", ""))


class ConsumerWarnings:
    """The notices of one consumer.

    wake: called when there is an error for the program.
    """

    def __init__(self, topic: str, name: str, *, wake: Callable[[], None]) -> None:
        self._topic = topic
        self._name = name
        self._label = f"subscription {name} of {topic}"
        self._wake = wake
        self._error: AegisError | None = None
        self._warning = RepeatedWarning(log)
        self._was_full = False

    def check(self) -> None:
        """Raise the error that the program has not got yet."""
        error = self._error
        self._error = None
        if error is not None:
            raise error

    def _raise_soon(self, error: AegisError) -> None:
        self._error = self._error or error
        self._wake()

    def lost(self, partition: int, what: str) -> None:
        """Report messages that were removed before they were settled. Retention spares them, so
        only a command can have done that, such as a recovery."""
        self._warning.warn(
            "lost",
            f"The {what} of {self._topic}/{partition} were removed before the subscription"
            f" {self._name} had settled them. describe() counts all as `lost`.",
        )

    def lost_parked(self, count: int) -> None:
        text = f"{count:,} of the parked messages of the {self._label} were removed."
        self._warning.warn("lost parked", text)

    def failed(self, error: AegisError) -> None:
        """Report a failure after which the consumer tries again."""
        cause = error.__cause__
        if isinstance(cause, Throttled) and "consumers" in cause.details:
            self._raise_soon(cause)
        elif is_transient(error):
            self.waits(str(error))
        else:
            self._raise_soon(error)

    def undecodable(self, partition: int, offset: int, error: AegisError) -> None:
        """Report a message that the program does not get."""
        self._warning.warn(
            "undecodable",
            f"The message at offset {offset} of {self._topic}/{partition} cannot be decoded:"
            f" {error}. The subscription {self._name} makes it a dead letter, or parks it.",
        )

    def declined(self, why: str) -> None:
        text = f"A task of the {self._label} waits for a worker with other code, because {why}."
        self._warning.warn("declined", text)

    def abandoned(self, partition: int, offset: int, dead_letter: str) -> None:
        """Report a dead letter whose last attempt has ended without a result."""
        job = f"{self._topic}/{partition}/{offset}"
        log.error("The task %s is a dead letter in %s. %s", job, dead_letter, NO_RESULT)

    def waits(self, why: str) -> None:
        self._warning.warn("waits", f"Messages of the {self._label} wait: {why}")

    def limited(self, limits: Iterable[str]) -> None:
        """Report the limits that the coordinator has reached."""
        for name in limits:
            words = " ".join(limit_in_words(name))
            self._warning.warn(name, f"The {self._label} is held back: {words}")

    def full(self, most: int) -> None:
        """Report that the program waits for messages while it holds as many as it may. That may be
        its intention, so it is reported only once."""
        if not self._was_full:
            self._was_full = True
            log.warning(
                "A consumer of the %s holds %d unsettled messages, which is its limit"
                " (max_in_flight), so it gets no others until it settles some.",
                self._label,
                most,
            )
