"""A simulated node whose identity is on its disk, and that waits for a cluster without one."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aegis_cluster import versions
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.cluster.address_book import AddressBook
from aegis_cluster.config import control_endpoint
from aegis_cluster.node.bootstrap.answers import answer
from aegis_cluster.node.bootstrap.empty_node import EmptyNode
from aegis_cluster.node.bootstrap.seeking import ClusterDiscovery
from aegis_cluster.node.directory.address_file import ADDRESSES_NAME, write_address_book
from aegis_cluster.node.directory.entering import enter_cluster, own_incarnation
from aegis_cluster.node.directory.identity import read_identity, renew_incarnation
from aegis_cluster.storage.files.checked_file import read_typed
from aegis_cluster.testing.simulator.node import SimulatedNode
from aegis_cluster.testing.simulator.process import SimulatedProcess
from aegis_cluster.testing.simulator.scheduler import MS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from aegis_cluster.broker.context import ShardContext
    from aegis_cluster.node.bootstrap.empty_node import ClusterEntry
    from aegis_cluster.node.directory.identity import Identity
    from aegis_cluster.testing.simulator.program import Program
    from aegis_cluster.testing.simulator.programs import Programs
    from aegis_cluster.wire.protocol import WireBuffer


class FormingProcess(SimulatedProcess):
    """The first process of a node also stands for its supervisor while that waits."""

    node: FormingNode

    def _open_shard(self) -> None:
        if self.node.empty_node is None:
            super()._open_shard()

    def _handle_inbox(self) -> None:
        if self.node.empty_node is None:
            super()._handle_inbox()
            return
        inbox, self._inbox = self._inbox, []
        for call, arguments in inbox:
            call(*arguments)

    def _request(self, listener: Listener, origin: bytes, message: Sequence[WireBuffer]) -> None:
        empty_node = self.node.empty_node
        if empty_node is None:
            super()._request(listener, origin, message)
        elif listener is Listener.CONTROL:
            roll_calls = empty_node.roll_calls
            if reply := answer(empty_node, message, is_admin=True):
                self.reply(listener, origin, reply)
            if empty_node.roll_calls > roll_calls:
                self.node.on_roll_call(self.node)


class FormingNode(SimulatedNode):
    """on_entry, on_roll_call: are called after these steps of the bootstrap."""

    process_kind = FormingProcess
    programs: Programs
    on_entry: Callable[[FormingNode, ClusterEntry], None]
    on_roll_call: Callable[[FormingNode], None]

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.empty_node: EmptyNode | None = None
        self._peers = [self.address_of(number + 1) for number in range(len(self._initial_members))]
        self._others = tuple(peer for peer in self._peers if peer != self.address)
        self._seeker: Program | None = None

    @property
    def identity(self) -> Identity | None:
        return read_identity(self.disk, self.directory)

    def start(self) -> None:
        if self.up or self.held_down:
            return
        if (identity := self.identity) is None:
            self._wait()
            return
        self.empty_node, self.member, self.finalized = None, identity.member, identity.release
        path, version = f"{self.directory}/{ADDRESSES_NAME}", versions.ADDRESSES.newest
        self.book = read_typed(
            self.disk, path, kind=ADDRESSES_NAME, version=version, shape=AddressBook
        )
        super().start()

    def context(self, shard: int, boot: int) -> ShardContext:
        context = replace(super().context(shard, boot), peers=(), join=self._others)
        if (identity := self.identity) is None:
            return context
        return replace(
            context,
            cluster_id=identity.cluster_id,
            initial_members=tuple(
                initial_member.member for initial_member in identity.initial_members
            ),
            first_nodes=identity.first_nodes,
            has_gone_back=identity.has_gone_back,
        )

    def store_book(self, book: AddressBook) -> None:
        write_address_book(self.disk, Path(self.directory), book)

    def _renew(self) -> None:
        renew_incarnation(self.disk, self.directory, self._draw())

    def _draw(self) -> str:
        return f"{self.number}-{self.rng.getrandbits(32):08x}"

    def _wait(self) -> None:
        self.up, self.paused = True, False
        incarnation = own_incarnation(self.disk, self.directory, self._draw)
        me = replace(self.context(0, 0).node_info, incarnation=incarnation, boot_id="")
        self.empty_node = EmptyNode(me, self._peers, draw=self._draw, store=self._store)
        self._start_process(0)
        endpoints = [control_endpoint(*other) for other in self._others]
        seeker = ClusterDiscovery(self.empty_node, endpoints, lambda _: None)
        self._seeker = self.programs.start(seeker.seek(), f"{self.name} with an empty disk")

    def _store(self, entry: ClusterEntry) -> None:
        enter_cluster(self.disk, Path(self.directory), self._others, *entry)
        self.on_entry(self, entry)
        self.scheduler.after(self.rng.randrange(300 * MS), self._start_shards, self.empty_node)

    def _start_shards(self, empty_node: EmptyNode) -> None:
        if self.up and self.empty_node is empty_node:
            self.kill("it has a cluster")
            self.start()

    def _ended(self, why: str, *, silent: bool) -> None:
        if self._seeker is not None:
            self._seeker.kill()
            self._seeker = None
        super()._ended(why, silent=silent)

    def pause(self) -> None:
        super().pause()
        if self._seeker is not None:
            self._seeker.pause()

    def resume(self) -> None:
        super().resume()
        if self._seeker is not None:
            self._seeker.resume()
