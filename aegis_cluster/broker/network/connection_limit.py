"""Turns clients away when a shard has no file descriptors left, and sends them the reason.

The idea: a connection above the limit is accepted for a moment, so that its greeting can be
answered with the reason. Then it is closed, and its client tries again.
"""

from __future__ import annotations

import logging
import math
import time
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import Unavailable
from aegis_cluster.wire.codes import error_to_reply
from aegis_cluster.wire.protocol import Api, encode_reply

if TYPE_CHECKING:
    from aegis_cluster.storage.files.descriptors import Descriptors
    from aegis_cluster.wire.protocol import WireBuffer

SAY_EVERY_S: Final = 60.0

log = logging.getLogger(__name__)


class ConnectionLimit:
    """Decides about the connections of one shard."""

    def __init__(self) -> None:
        self.descriptors: Descriptors | None = None
        """The count of open descriptors. None: there is no limit."""
        self._logged_s = -math.inf

    def note(self, connections: int) -> None:
        """Report the number of all accepted connections."""
        if self.descriptors is not None:
            self.descriptors.connections = connections

    def serves(self, served: int) -> bool:
        """Whether a new client may stay beside so many connections."""
        if self.descriptors is None or served < self.descriptors.connections_max:
            return True
        if time.monotonic() >= self._logged_s + SAY_EVERY_S:
            self._logged_s = time.monotonic()
            log.error("New clients are rejected. %s", self._why())
        return False

    def refusal(self) -> list[WireBuffer]:
        """The answer to the greeting of a client that may not stay."""
        code, fields = error_to_reply(Unavailable(self._why()))
        return list(encode_reply(Api.HELLO, fields, correlation=0, code=code))

    def _why(self) -> str:
        count = self.descriptors
        assert count is not None
        return (
            f"The node has no descriptors left for more than {count.connections_max} connections to"
            f" a shard, under its limit of {count.limit} open files. Close other clients, or raise"
            " the limit (`ulimit -n`, or LimitNOFILE of a service) and start the node again."
        )
