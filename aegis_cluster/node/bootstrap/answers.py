"""Answers requests at the control port of a node that has no cluster yet."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from aegis_cluster.errors import AegisError, NotReady, PeerViolation
from aegis_cluster.wire.codes import error_to_reply
from aegis_cluster.wire.descriptions import node_from_fields
from aegis_cluster.wire.hello import Hello
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.bootstrap import EMPTY_DISK, AskBootstrapStatus, BootstrapCluster
from aegis_cluster.wire.protocol import (
    PROTOCOL_VERSION,
    Api,
    check_version,
    decode_request,
    encode_reply,
)

if TYPE_CHECKING:
    from aegis_cluster.node.bootstrap.empty_node import EmptyNode
    from aegis_cluster.wire.protocol import Request, WireBuffer


def answer(
    empty_node: EmptyNode, message: Sequence[WireBuffer], *, is_admin: bool
) -> list[WireBuffer] | None:
    """Return the reply to a message; None if it is no request.

    is_admin: it may create a cluster.
    """
    try:
        request = decode_request(message)
    except PeerViolation:
        return None
    try:
        fields = _fields(empty_node, request, is_admin=is_admin)
        code = 0
    except AegisError as error:
        code, fields = error_to_reply(error)
    return encode_reply(request.api, fields, correlation=request.correlation, code=code)


def _fields(empty_node: EmptyNode, request: Request, *, is_admin: bool) -> list[Any]:
    api = check_version(request)
    if api is Api.HELLO:
        # Clients of any cluster are greeted, so that they hear why it waits, and ask another node.
        theirs = Hello.from_fields(request.fields).cluster_id
        return Hello(PROTOCOL_VERSION, "peer", theirs, 0, "", "", 0).to_fields()
    if api is Api.STANDING and is_admin:
        is_roll_call = read(AskBootstrapStatus, request.fields).is_roll_call
        return list(empty_node.roll_call() if is_roll_call else empty_node.status())
    if api is Api.FOUND and is_admin:
        initial_members = read(BootstrapCluster, request.fields).initial_members
        return list(
            empty_node.create_cluster([node_from_fields(fields) for fields in initial_members])
        )
    raise NotReady(empty_node.waiting, **{EMPTY_DISK: True})
