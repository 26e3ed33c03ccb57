"""Lets nodes join, and keeps the replica counts of topics fitting, as controller."""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.metadata.addresses import first_shard
from aegis_cluster.broker.metadata.initial_members import unregistered_members
from aegis_cluster.broker.metadata.requests import reply_with_log_index
from aegis_cluster.cluster import controller, internal_logs
from aegis_cluster.cluster.joining import admitted
from aegis_cluster.cluster.metadata import NodeState, SetNodeState
from aegis_cluster.errors import AegisError, NotReady
from aegis_cluster.ids import METADATA_LOG, LogIndex
from aegis_cluster.wire.descriptions import node_from_fields
from aegis_cluster.wire.messages.joining import AddNode, NodeAdded
from aegis_cluster.wire.messages.peers import RegisterNode

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.cluster.metadata import Command
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import NodeId
    from aegis_cluster.wire.descriptions import NodeInfo

EVERY_MS: Final = 250
RESIZED_AT_ONCE: Final = 20


class JoinRequests:
    """Handles the requests of nodes that are new, or have started again."""

    def __init__(self, env: Environment, controller: Controller) -> None:
        self._env = env
        self._controller = controller
        self._sized_at = LogIndex(0)
        """The index of the last metadata table whose topics needed no change."""
        env.registry.register(
            handlers={AddNode: self._add},
            peer_handlers={RegisterNode: self._register},
            jobs=[(EVERY_MS, self._resize)],
        )

    def _runs(self, info: NodeInfo) -> bool:
        """Whether a node answers as it is registered."""
        env = self._env
        is_here = info.node == env.own_peer_key.node
        hello = env.context.hello if is_here else env.links.greeting(first_shard(info.node))
        return (
            hello is not None
            and hello.incarnation == info.incarnation
            and env.addresses.get(info.node) == (info.host, info.base_port)
        )

    def _running(self) -> set[NodeId]:
        return {node for node, info in self._env.metadata.nodes.items() if self._runs(info)}

    def _register(self, exchange: Exchange, request: RegisterNode) -> None:
        info = node_from_fields(request.node)

        def decide(table: MetadataTable) -> Command | None:
            known = table.nodes.get(info.node, info)
            if (known.host, known.base_port) != (info.host, info.base_port) and self._runs(known):
                # Two processes would replace each other for ever.
                raise NotReady(f"Node {info.node} runs at {known.host}:{known.base_port}.")
            return controller.register_node(table, info)

        self._controller.submit(decide, reply_with_log_index(exchange))

    def _add(self, exchange: Exchange, request: AddNode) -> None:
        info = node_from_fields(request.node)
        is_new = False
        internal_replicas = 0

        def register(table: MetadataTable) -> Command | None:
            nonlocal info, is_new, internal_replicas
            initial_members = {each.node: each for each in unregistered_members(self._env)}
            info = admitted(
                table,
                info,
                replaces=request.replaces,
                running=self._running(),
                reserved=self._env.addresses,
                unstarted=[
                    each for node, each in initial_members.items() if node not in table.nodes
                ],
            )
            # A node has no boot id until its first start.
            is_new = (
                info.node not in initial_members and not table.nodes.get(info.node, info).boot_id
            )
            nodes = len(table.hosting_nodes()) + is_new  # the nodes that may have replicas
            internal_replicas = 1 if nodes == 2 else internal_logs.size_for(table, nodes)
            if request.dry_run or not is_new:  # a replacement node registers when it starts
                return None
            return controller.register_node(table, info)

        def announce(table: MetadataTable) -> Command | None:
            is_due = is_new and not request.dry_run and info.node not in table.states
            return SetNodeState(info.node, NodeState.JOINING) if is_due else None

        def answer(result: Command | AegisError | None, index: LogIndex) -> None:
            if isinstance(result, AegisError):
                exchange.refuse(result)
            else:
                exchange.reply(
                    NodeAdded(
                        index=index,
                        node=info.node,
                        is_new=is_new,
                        internal_replicas=internal_replicas,
                    )
                )

        def registered(result: Command | AegisError | None, _: LogIndex) -> None:
            if isinstance(result, AegisError):
                exchange.refuse(result)
            else:
                self._controller.submit(announce, answer)

        self._controller.submit(register, registered)

    def _resize(self) -> None:
        env = self._env
        partition = env.partitions.get(METADATA_LOG)
        table = env.metadata
        if partition is None or not partition.is_ready_leader or table.index == self._sized_at:
            return
        due = list(islice(internal_logs.to_resize(table), RESIZED_AT_ONCE))
        if not due:
            self._sized_at = table.index
            return
        down = (table.nodes.keys() - self._running()) | env.unreachable_or_full_nodes()
        for _ in due:
            self._controller.submit(partial(internal_logs.resized, down=down), _ignore)


def _ignore(_result: Any, _index: LogIndex) -> None:
    """Ignore the result, because the next check tries again."""
