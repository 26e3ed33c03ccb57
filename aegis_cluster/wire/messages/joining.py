"""Requests by which a node joins its cluster, and by which nodes find each other."""

from typing import Annotated, Any

from msgspec import Meta

from aegis_cluster.limits import NODE_ID_MAX
from aegis_cluster.wire.descriptions import PORT_MAX
from aegis_cluster.wire.messages.base import Message, Number, Request
from aegis_cluster.wire.protocol import Api

Host = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9:][A-Za-z0-9.:%_-]{0,252}\Z")]
Port = Annotated[int, Meta(ge=1, le=PORT_MAX)]


class NodeAdded(Message):
    """The reply to a node that joins.

    node: the id of the node.
    is_new: it replaces none.
    internal_replicas: the number of replicas that the cluster's own logs are to have with it.
    """

    index: Number
    node: Number
    is_new: bool
    internal_replicas: Number


class AddNode(Request[NodeAdded]):
    """Ask the controller for the id of a node.

    node: see `wire.descriptions`; with any id.
    replaces: it follows the node of its name, whose data is lost.
    """

    api = Api.NODE_ADD
    node: list[Any]
    replaces: bool
    dry_run: bool


class ReachableNode(Message):
    """A node that answers at this address."""

    node: Annotated[int, Meta(ge=1, le=NODE_ID_MAX)]
    host: Host
    base_port: Port


class Addresses(Message):
    """The addresses of the nodes.

    index: that of the sender's metadata.
    """

    index: Number
    nodes: list[ReachableNode]


class AskAddresses(Request[Addresses]):
    """Send another node our address and the index of our metadata, and ask whom it reaches."""

    api = Api.ADDRESSES
    index: Number
    host: Host
    base_port: Port
