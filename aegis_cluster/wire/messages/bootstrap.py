"""Requests by which nodes with empty disks find their cluster, or bootstrap one."""

from typing import Annotated, Any

from msgspec import Meta

from aegis_cluster.limits import NODE_ID_MAX
from aegis_cluster.wire.messages.base import Message, Number, Request
from aegis_cluster.wire.messages.joining import Host, Port
from aegis_cluster.wire.protocol import Api, Identifier

_Nodes = Annotated[list[list[Any]], Meta(max_length=NODE_ID_MAX)]
"""See `wire.descriptions`."""

EMPTY_DISK = "empty_disk"
"""Marks, in its details, the refusal of a node that waits for a cluster."""


class BootstrapStatus(Message):
    """A node's knowledge of the bootstrap of its cluster.

    cluster_id: empty while it has none.
    node: the node itself; see `wire.descriptions`.
    initial_members: empty if it has joined later.
    peers: those in its settings, while it has no cluster.
    """

    cluster_id: Identifier
    release: Number
    node: list[Any]
    initial_members: _Nodes
    peers: list[tuple[Host, Port]]


class AskBootstrapStatus(Request[BootstrapStatus]):
    """Asks a node whether it has a cluster.

    is_roll_call: a bootstrap may follow, so the node forgets what it has asked others before.
    """

    api = Api.STANDING  # the released name of this request
    is_roll_call: bool


class BootstrapCluster(Request[BootstrapStatus]):
    """Have the first of these nodes bootstrap a cluster of them, unless it has one."""

    api = Api.FOUND  # the released name of this request
    initial_members: _Nodes
