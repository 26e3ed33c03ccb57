"""The options of `engine.subscribe`."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Final, Literal, TypedDict

from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import (
    BOOLEAN,
    Options,
    duration,
    integer,
    invalid_option,
    member,
    one_of,
    option,
    plain_value,
    text,
)
from aegis_cluster.client.message import OFFSET, Offset
from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import (
    GROUP_NAME_CHARS_MAX,
    SESSION_TIMEOUT_MS_MAX,
    SESSION_TIMEOUT_MS_MIN,
    TOPIC_NAME_CHARS_MAX,
)
from aegis_cluster.wire.protocol import Isolation

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.message import StartAt
    from aegis_cluster.client.read.filters import EventFilter

DeliveryWord = Literal["at_most_once", "at_least_once", "exactly_once"]
AckWord = Literal["manual", "auto", "none"]


class DeliveryMode(StrEnum):
    """Says how often a consumer group handles a message if processes fail.

    AT_MOST_ONCE: the position is committed before messages are delivered, up to `max_poll_records`
        at a time. A consumer that dies loses these messages, and no message is handled twice.
    AT_LEAST_ONCE: the position moves over acknowledged messages. A consumer that dies loses
        nothing, and messages that were not committed are delivered again.
    EXACTLY_ONCE: only `tx.send_offsets` commits positions, in one transaction with the results of
        the messages. A consumer that dies leaves both or none of them. Messages that were not
        committed are delivered again, also after an abort. This covers messages that are written in
        the transaction, for readers with `read_committed`; other effects of a handler may happen
        again. `ack()` has no effect.
    """

    AT_MOST_ONCE = "at_most_once"
    AT_LEAST_ONCE = "at_least_once"
    EXACTLY_ONCE = "exactly_once"


class AckMode(StrEnum):
    """Says when a message of a consumer group counts as handled.

    MANUAL: when `ack()` is called.
    AUTO: when the application asks for the next message, calls `commit()`, or leaves the
        subscriber's block (or closes it) without an exception. After an exception, the messages
        that the application was handling are delivered again: one for `async for`, all of them for
        `poll`. So are messages that another task still handles when the subscriber is closed.
    NONE: never. No positions are stored.

    Messages that a loop over the list of `poll` has not reached are delivered again. After Ctrl-C,
    SIGTERM, a cancellation or an error that ends the loop, so is all that the last read has
    returned, even if the program catches the exception and reads on. `ack()` skips a message.

    Whole batches (`batches`, `poll_batch`) have no `ack()`, so MANUAL treats them as AUTO does.
    """

    MANUAL = "manual"
    AUTO = "auto"
    NONE = "none"


@dataclass(frozen=True, slots=True)
class SubscribeConfig(Options):
    """The options of a subscription.

    group_id: share the partitions with all members of this group, and store positions in it.
    start: `Offset.EARLIEST`, `Offset.LATEST`, `Offset.at(n)` or `Offset.at_time(t)`, in every
        partition; a group uses it only in partitions where it has no position yet. `LATEST` is the
        moment of `subscribe`. None: `EARLIEST` in a group that stores positions, else `LATEST`.
    delivery_mode: see `DeliveryMode`.
    ack_mode: see `AckMode`; None: AUTO. An object for an at-least-once group has to name it.
    isolation: `"read_committed"` returns the messages of a transaction once it is committed; an
        open transaction delays all later messages of its partitions. `"read_uncommitted"` returns
        all messages at once, including aborted ones.
    max_poll_records: the largest number of messages in one `poll`; None: as configured (500).
    session_timeout: the group excludes a member after this time without a heartbeat, `"30s"`; None:
        as configured.
    member_id: a fixed name for this member, which keeps its partitions if it restarts within
        `session_timeout`; None: a new name each time.
    on_error: what to do with a record that cannot be decoded, does not fit `type`, or at which the
        filter fails. `"stop"` raises its error at each read; `"skip"` logs it and continues;
        `"dead_letter"` also sends it to the topic `dead_letter`, by default `<group>.dead`, or
        without a group `<topic>.dead`.
    ordered: in a topic that has got more partitions, finish the messages from before that first, so
        that each key keeps its order. With False, no partition waits for another.

    Raises `ConfigError`.
    """

    group_id: str | None = option(text(GROUP_NAME_CHARS_MAX))
    start: Offset | None = option(OFFSET)
    delivery_mode: DeliveryMode = option(member(DeliveryMode), DeliveryMode.AT_LEAST_ONCE)
    ack_mode: AckMode | None = option(member(AckMode))
    isolation: str = option(one_of("read_committed", "read_uncommitted"), "read_committed")
    max_poll_records: int | None = option(integer(1, arguments.INTEGER_MAX))
    session_timeout: Seconds | None = option(
        duration(SESSION_TIMEOUT_MS_MIN, SESSION_TIMEOUT_MS_MAX)
    )
    member_id: str | None = option(text(GROUP_NAME_CHARS_MAX))
    on_error: str = option(one_of("stop", "skip", "dead_letter"), "stop")
    dead_letter: str | None = option(text(TOPIC_NAME_CHARS_MAX))
    ordered: bool = option(BOOLEAN, True)

    if TYPE_CHECKING:  # the fields have the types that `Options` converts these to

        def __init__(
            self,
            group_id: str | None = None,
            start: StartAt | None = None,
            delivery_mode: DeliveryMode | DeliveryWord = ...,
            ack_mode: AckMode | AckWord | None = None,
            isolation: str = ...,
            max_poll_records: int | None = None,
            session_timeout: Seconds | None = None,
            member_id: str | None = None,
            on_error: Literal["stop", "skip", "dead_letter"] = ...,
            dead_letter: str | None = None,
            ordered: bool = True,
        ) -> None: ...

    def __post_init__(self) -> None:
        Options.__post_init__(self)
        if self.on_error is None:
            raise invalid_option("on_error", None, "'stop', 'skip' or 'dead_letter'")
        if self.ordered is None:
            raise invalid_option("ordered", None, BOOLEAN.allowed)
        if self.dead_letter is not None and self.on_error != "dead_letter":
            raise ConfigError(
                "dead_letter only applies with on_error='dead_letter'.", key="dead_letter"
            )
        if self.group_id is None:
            for key, default in _OF_GROUPS.items():
                if getattr(self, key) != default:
                    raise ConfigError(
                        f"{key} only applies to consumer groups. Set group_id too.", key=key
                    )

    def _require_ack_mode(self) -> None:
        """Refuse an object that meant manual acknowledgement in release 0.7. Its program would lose
        messages with the automatic kind."""
        is_decisive = self.group_id and self.delivery_mode is DeliveryMode.AT_LEAST_ONCE
        if is_decisive and self.ack_mode is None:
            raise ConfigError(
                f"The SubscribeConfig of group {self.group_id} does not say when a message is"
                ' handled. Add ack_mode="manual" if the program calls ack(), and otherwise'
                ' ack_mode="auto".',
                key="ack_mode",
            )

    @property
    def first(self) -> Offset:
        """The `start`, or its default. It is for this package."""
        if self.start is not None:
            return self.start
        is_transactional = self.delivery_mode is DeliveryMode.EXACTLY_ONCE
        stores_positions = self.ack_mode is not AckMode.NONE or is_transactional
        return Offset.EARLIEST if self.group_id and stores_positions else Offset.LATEST

    @property
    def sees(self) -> Isolation:
        """The isolation level for requests. It is for this package."""
        committed = self.isolation == "read_committed"
        return Isolation.COMMITTED if committed else Isolation.UNCOMMITTED

    def session_timeout_ms(self, default_ms: int) -> int:
        """The session timeout in milliseconds. It is for this package."""
        return int(plain_value(self, "session_timeout", default_ms))


class SubscribeOptions(TypedDict, total=False):
    """Keywords of `engine.subscribe`; each as in `SubscribeConfig`."""

    group_id: str | None
    start: StartAt | None
    delivery_mode: DeliveryMode | DeliveryWord
    ack_mode: AckMode | AckWord | None
    isolation: Literal["read_committed", "read_uncommitted"]
    max_poll_records: int | None
    session_timeout: Seconds | None
    member_id: str | None
    on_error: Literal["stop", "skip", "dead_letter"]
    dead_letter: str | None
    ordered: bool


class ReadingOptions(SubscribeOptions, total=False):
    """All keywords of `subscribe` but `type`."""

    group: str | None
    filter: EventFilter | None
    timeout: Timeout


_OF_GROUPS: Final = {
    "member_id": None,
    "session_timeout": None,
    "delivery_mode": DeliveryMode.AT_LEAST_ONCE,
}
