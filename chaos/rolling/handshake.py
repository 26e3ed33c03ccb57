"""Greets a node as a node of another release would, and returns its answer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import zmq

from aegis_cluster.config import peers_endpoint
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.hello import Hello
from aegis_cluster.wire.protocol import Api, decode_reply, encode_request
from chaos.keys import give_keys

if TYPE_CHECKING:
    from aegis_cluster.errors import AegisError
    from aegis_cluster.node.local_cluster.node_files import LocalNode

ANSWER_MS: Final = 20_000


def greeting_of(cluster_id: str, node: int, oldest: int, newest: int, program: str) -> list[Any]:
    """The greeting of a node that speaks these versions of the protocol."""
    return Hello(oldest, "peer", cluster_id, node, "other", "boot", 0, newest, program).to_fields()


def answer_to(node: LocalNode, fields: list[Any], *, by: str) -> Hello | AegisError:
    """The answer of a node to a peer's greeting. by: whose key it shows. Raises `TimeoutError`."""
    endpoint = peers_endpoint(*node.config.address)
    with zmq.Context[Any]() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        give_keys(socket, node.name, key_name=by)
        socket.connect(endpoint)
        socket.send_multipart(encode_request(Api.HELLO, fields, correlation=1, ms_left=ANSWER_MS))
        if not socket.poll(ANSWER_MS):
            raise TimeoutError(f"{endpoint} does not answer a greeting")
        reply = decode_reply(socket.recv_multipart())
    if reply.code:
        return error_from_reply(reply.code, reply.fields)
    return Hello.from_fields(reply.fields)
