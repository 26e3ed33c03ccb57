"""The handshake that opens a link (a connection), and the negotiation of its protocol version."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from aegis_cluster import versions
from aegis_cluster.errors import PeerViolation, UnsupportedVersion
from aegis_cluster.limits import LINK_TIMEOUT_MS_DEFAULT, LINK_TIMEOUT_MS_MAX, LINK_TIMEOUT_MS_MIN
from aegis_cluster.security.acl.model import Caller, plain_host
from aegis_cluster.wire.protocol import Identifier, Number, convert


class Hello(NamedTuple):
    """The first request on every link. It identifies the sender and its current start."""

    protocol_version: Number
    """The oldest protocol version that the sender speaks."""
    role: Annotated[str, msgspec.Meta(pattern=r"\A(client|peer)\Z")]
    cluster_id: Identifier
    """The cluster's id; empty for a client that does not know it yet."""
    node: Number
    """0 for a client."""
    incarnation: Identifier
    boot_id: Identifier
    """Identifies one start of a process. Links use it, Raft does not."""
    shard: Number
    newest: Number = versions.NEWEST
    """The newest version that the sender speaks."""
    program: Identifier = versions.PROGRAM

    @property
    def sender(self) -> str:
        """The sender's name at the beginning of a sentence that both sides may read."""
        return f"Node {self.node}" if self.node else "The client"

    def to_fields(self) -> list[Any]:
        """Return the fields of a HELLO request or reply."""
        return list(self)

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Hello:
        """Read the fields of any protocol version. Raises `PeerViolation`."""
        values = fields[:_HELLO_FIELDS]
        if len(values) == _HELLO_FIELDS_OLD:  # so that `agree` can tell the sender what to do
            values = [*values, versions.FIRST, "0.1"]
        if len(values) < _HELLO_FIELDS:
            raise PeerViolation("Some fields of a greeting are missing.", have=len(fields))
        return convert(cls, values)


_HELLO_FIELDS: Final = 9
_HELLO_FIELDS_OLD: Final = 7
"""The number of fields in release 0.1."""


def hello_fields(hello: Hello, caller: Caller | None) -> list[Any]:
    """Return the fields of a HELLO request.

    caller: the user for whom a gateway acts.
    """
    return hello.to_fields() + ([] if caller is None else [[caller.user, caller.host]])


def user_in_hello(fields: Sequence[Any]) -> Caller | None:
    """Return the user that a HELLO request names, if any. Raises `PeerViolation`."""
    if len(fields) <= _HELLO_FIELDS or fields[_HELLO_FIELDS] is None:
        return None
    user, host = convert(tuple[Identifier, Identifier], fields[_HELLO_FIELDS])
    return Caller(user, plain_host(host))


def disk_marks_in(fields: Sequence[Any]) -> Any:
    """Return the disk marks at the end of a node's HELLO, or of the reply.

    These are counters that the receiver has announced earlier, by which it detects that its disk is
    an old copy.
    """
    return fields[_HELLO_FIELDS + 1] if len(fields) > _HELLO_FIELDS + 1 else []


def link_timeout_in(fields: Sequence[Any]) -> int:
    """Return the milliseconds of `link_timeout` that the reply to a HELLO names after the
    greeting."""
    stated = fields[_HELLO_FIELDS] if len(fields) > _HELLO_FIELDS else None
    if isinstance(stated, int) and LINK_TIMEOUT_MS_MIN <= stated <= LINK_TIMEOUT_MS_MAX:
        return stated
    return LINK_TIMEOUT_MS_DEFAULT


def agree(theirs: Hello, finalized: int = 0) -> int:
    """Return the newest protocol version that both sides of a link speak.

    finalized: for a link between nodes, the release at which their cluster is finalized; 0 for
        links of clients.

    Raises `UnsupportedVersion`, which says what to install on which side.
    """
    have = f"{theirs.sender} runs aegis-cluster {theirs.program}"
    ours = versions.name_of(versions.NEWEST)
    oldest = max(finalized, versions.PREVIOUS) if finalized else versions.FLOOR
    if theirs.protocol_version > versions.NEWEST:
        why = (
            f"{have}, which does not work with {versions.PROGRAM}. Go through the release"
            f" that follows {ours}: install that first where {ours} is, then the next one."
        )
    elif theirs.newest >= oldest:
        return min(theirs.newest, versions.NEWEST)
    elif not theirs.node:
        why = (
            f"{have}, and this cluster serves clients from release {versions.name_of(oldest)} on."
            f" Install aegis-cluster {ours} in the client's environment."
        )
    elif theirs.newest >= versions.PREVIOUS:
        why = (
            f"{have}, and this cluster is finalized at release {versions.name_of(finalized)}."
            f" Install that on node {theirs.node} and start it again; its data is taken up as it"
            " is."
        )
    else:
        why = versions.skipped(theirs.sender, theirs.program)
    raise UnsupportedVersion(why, have=theirs.newest, oldest=oldest)
