"""Conversion of messages to plain lists for the wire, and back with checks.

The idea: one table gives each message type a permanent number and the types of its fields. Entries
are not part of it: the receiver's I/O layer reads them from their encoded form and adds them with
`request._replace(entries=...)`.

The rule it protects: on any input, decoding returns a valid message or raises `PeerViolation`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta
from msgspec.structs import astuple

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
_LISTS: Final = (list, tuple)
_Incarnation = Annotated[str, Meta(max_length=INCARNATION_CHARS_MAX)]
_Member = tuple[Annotated[int, Meta(ge=0, le=NUMBER_MAX)], _Incarnation]
_Members = Annotated[list[_Member], Meta(max_length=MEMBERS_MAX)]


def membership_to_fields(membership: Membership) -> list[Any]:
    """Return [voters, learners], which is also the payload of a membership entry."""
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


# Type number -> message, and the types of that number and of its fields. A membership is checked
# apart. Type numbers are never used again.
_LAYOUTS: Final[dict[int, tuple[Callable[..., Message], list[type]]]] = {
    1: (PreVoteRequest, [int] * 5),
    2: (PreVoteReply, [int] * 3 + [bool]),
    3: (VoteRequest, [int] * 4 + [bool]),
    4: (VoteReply, [int] * 2 + [bool]),
    5: (AppendRequest, [int] * 7),
    6: (AppendReply, [int] * 4),
    7: (AppendRefusal, [int] * 5),
    8: (Heartbeat, [int] * 4 + [bool]),
    9: (HeartbeatReply, [int] * 4 + [bool]),
    10: (TimeoutNow, [int] * 2),
    11: (InstallSnapshot, [int] * 4),
}
_NUMBERS: Final = {kind: number for number, (kind, _) in _LAYOUTS.items()}


def message_to_fields(message: Message) -> list[Any]:
    """Return [type number, fields...]. An AppendRequest is sent without its entries."""
    fields: list[Any] = [_NUMBERS[type(message)], *astuple(message)]
    if isinstance(message, AppendRequest):
        fields.pop()
    elif isinstance(message, InstallSnapshot):
        fields[-1] = membership_to_fields(message.membership)
    return fields


def message_from_fields(fields: Any) -> Message:
    """Return the message with these fields. Raises `PeerViolation`."""
    try:
        kind, types = _LAYOUTS[fields[0]]
        values = fields[1:]
    except LookupError, TypeError:
        raise PeerViolation("not a Raft message", have=fields) from None
    if kind is InstallSnapshot:
        values = [*values[:-1], membership_from_fields(fields[-1])]
        fields = fields[:-1]
    if type(fields) not in _LISTS or [*map(type, fields)] != types:
        raise PeerViolation("a Raft message with wrong fields", have=fields)
    if min(fields) < 0 or max(fields) > NUMBER_MAX:
        raise PeerViolation("not a number of the log", have=fields)
    message = kind(*values)
    if isinstance(message, AppendRequest) and message.last_index < message.prev_index:
        raise PeerViolation("an append that ends before it begins", have=message.last_index)
    return message
