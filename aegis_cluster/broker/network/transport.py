"""The interface through which a shard sends: ZeroMQ in a process, a queue in a simulation.

The idea: a `Shard` decides and a `Transport` moves bytes. Every call returns at once. The transport
never retries, so messages can be lost, and the callers have to expect that.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeVar

if TYPE_CHECKING:
    from aegis_cluster.ids import NodeId, ShardId
    from aegis_cluster.storage.compaction.job import CompactionJob, CompactionResult
    from aegis_cluster.wire.protocol import WireBuffer

T = TypeVar("T")


class PeerKey(NamedTuple):
    """The address of one shard of one node.

    for_heartbeats: the second connection to it.
    """

    node: NodeId
    shard: ShardId
    for_heartbeats: bool = False


class Listener(StrEnum):
    """The listening sockets of a shard. They are separate, so that data never delays heartbeats."""

    PEERS = "peers"
    CONTROL = "control"
    DATA = "data"


class Transport(Protocol):
    """Sends without waiting. False means that the message was not sent and never will be."""

    def open_peer(self, key: PeerKey, endpoint: str) -> None: ...

    def close_peer(self, key: PeerKey) -> None: ...

    def send_peer(self, key: PeerKey, message: Sequence[WireBuffer]) -> bool: ...

    def reply(self, listener: Listener, origin: bytes, message: Sequence[WireBuffer]) -> bool: ...

    def unsent(self, listener: Listener, origin: bytes) -> int:
        """Return the bytes of answers to one connection that are not sent yet."""

    def unsent_to(self, key: PeerKey) -> int:
        """Return the bytes to a peer that are not sent yet."""

    @property
    def unsent_total(self) -> int:
        """The approximate number of unsent bytes of answers to all connections."""

    def run_in_thread(self, job: Callable[[], T], done: Callable[[T], None]) -> None:
        """Run a blocking job in another thread, and pass its result to `done` on this one."""

    def compact_later(
        self, job: CompactionJob, done: Callable[[CompactionResult | None], None]
    ) -> None:
        """Run one pass of compaction in another thread. `done` gets None if the pass gave up."""
