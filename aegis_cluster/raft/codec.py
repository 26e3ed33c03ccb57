"""Conversion of messages to plain lists for the wire, and back with checks.

The idea: one table gives each message type a permanent number and the types of its fields. Entries
are not part of it: the receiver's shell reads them from the raw frames and adds them with
`request._replace(entries=...)`.

The rule it protects: on any input, decoding returns a valid message or raises `PeerViolation`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from aegis_cluster.errors import PeerViolation
from aegis_cluster.ids import Member, NodeId
from aegis_cluster.raft.messages import (
    AppendRefusal,
    AppendReply,
    AppendRequest,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    PreVoteReply,
    PreVoteRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from aegis_cluster.raft.voters import Membership

NUMBER_MAX: Final = 2**63 - 1
"""The highest term or index. It fits the integers of all formats."""
INCARNATION_CHARS_MAX: Final = 64
MEMBERS_MAX: Final = 64
_Incarnation = Annotated[str, Meta(max_length=INCARNATION_CHARS_MAX)]
_Member = tuple[Annotated[int, Meta(ge=0, le=NUMBER_MAX)], _Incarnation]
_Members = Annotated[list[_Member], Meta(max_length=MEMBERS_MAX)]


def _flag(value: object) -> bool:
    if type(value) is not bool:
        raise PeerViolation("not a flag", have=value)
    return value


def membership_to_fields(membership: Membership) -> list[Any]:
    """Return [voters, learners], which is also the payload of a membership frame."""
    return [list(map(list, membership.voters)), list(map(list, membership.learners))]


def membership_from_fields(value: object) -> Membership:
    """Return the membership. Raises `PeerViolation`."""
    try:
        parts = msgspec.convert(value, tuple[_Members, _Members])
    except msgspec.ValidationError as error:
        raise PeerViolation(f"not a membership: {error}", have=value) from error
    voters, learners = (sorted(Member(NodeId(node), name) for node, name in part) for part in parts)
    if not voters or len({*voters, *learners}) != len(voters) + len(learners):
        raise PeerViolation("a membership without voters, or with a member twice", have=value)
    return Membership(tuple(voters), tuple(learners))


_Check = Callable[[object], Any]

# Type number -> message, how many of its first fields are numbers, and the check of the field after
# them, if there is one. Type numbers are never used again.
_LAYOUTS: Final[dict[int, tuple[type[Message], int, _Check | None]]] = {
    1: (PreVoteRequest, 4, None),
    2: (PreVoteReply, 2, _flag),
    3: (VoteRequest, 3, _flag),
    4: (VoteReply, 1, _flag),
    5: (AppendRequest, 6, None),
    6: (AppendReply, 3, None),
    7: (AppendRefusal, 4, None),
    8: (Heartbeat, 3, _flag),
    9: (HeartbeatReply, 3, _flag),
    10: (TimeoutNow, 1, None),
    11: (InstallSnapshot, 3, membership_from_fields),
}
_NUMBERS: Final = {kind: number for number, (kind, _, _) in _LAYOUTS.items()}


def message_to_fields(message: Message) -> list[Any]:
    """Return [type number, fields...]. An AppendRequest is sent without its entries."""
    fields: list[Any] = [_NUMBERS[type(message)], *message]
    if isinstance(message, AppendRequest):
        fields.pop()
    elif isinstance(message, InstallSnapshot):
        fields[-1] = membership_to_fields(message.membership)
    return fields


def message_from_fields(fields: Sequence[object]) -> Message:
    """Return the message with these fields. Raises `PeerViolation`."""
    if not isinstance(fields, (list, tuple)) or not fields or type(fields[0]) is not int:
        raise PeerViolation("not a Raft message", have=fields)
    layout = _LAYOUTS.get(fields[0])
    if layout is None:
        raise PeerViolation("unknown Raft message", have=fields[0])
    kind, numbers, last = layout
    values = list(fields[1:])
    want = numbers + (last is not None)
    if len(values) != want:
        raise PeerViolation("wrong number of fields", have=len(values), want=want)
    for value in values[:numbers]:
        if type(value) is not int or not 0 <= value <= NUMBER_MAX:
            raise PeerViolation("not a number of the log", have=value)
    if last is not None:
        values[-1] = last(values[-1])
    if kind is AppendRequest:
        values.append(())
    message = kind._make(values)
    if isinstance(message, AppendRequest) and message.last_index < message.prev_index:
        raise PeerViolation("an append that ends before it begins", have=message.last_index)
    return message
