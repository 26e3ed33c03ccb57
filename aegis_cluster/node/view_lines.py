"""The messages between the supervisor and the view's process: requests of shards, and answers.

Each packet begins with the number of the line (socket pair) on which the request came from its
shard.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import AegisError, NotReady
from aegis_cluster.limits import VIEW_ANSWER_BYTES_MAX
from aegis_cluster.wire.codes import error_to_reply
from aegis_cluster.wire.protocol import encode_reply

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import Request

_NUMBER: Final = struct.Struct("<Q")


def numbered(line: int, packet: bytes) -> bytes:
    return _NUMBER.pack(line) + packet


def split(packet: bytes) -> tuple[int, bytes]:
    """Undo `numbered`."""
    return _NUMBER.unpack_from(packet)[0], packet[_NUMBER.size :]


def answer_to(request: Request, result: Sequence[Any] | AegisError) -> bytes:
    """Return the packet for the shard.

    result: the fields of the reply, or an error.
    """
    code, fields = error_to_reply(result) if isinstance(result, AegisError) else (0, result)
    (part,) = encode_reply(request.api, fields, correlation=request.correlation, code=code)
    if len(part) > VIEW_ANSWER_BYTES_MAX:
        return answer_to(request, NotReady("The cluster view is too large for one answer."))
    return bytes(part)
