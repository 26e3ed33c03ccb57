"""The gateways of a simulated node: the real ones for Kafka's protocol and for HTTP.

The idea: a gateway is a simulated process (a `Program`) on its node's machine, beside the shards,
so it meets the same network partitions. Its process begins with its first connection, and a run
without such clients pays nothing for it.

The rule it protects: a gateway ends and pauses with its node, and remembers nothing afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from aegis_cluster.config import HostPort, control_endpoint
from aegis_cluster.ids import NodeId
from aegis_cluster.kafka.assembly import assemble
from aegis_cluster.kafka.gateway import Settings
from aegis_cluster.network.gateway_arguments import GatewayArguments
from aegis_cluster.testing.simulator.network import Port
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from aegis_cluster.testing.simulator.supervisor import SimulatedSupervisor
from aegis_cluster.wire.descriptions import FIRST_LISTENER, Listener

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.simulator.program import Program
    from aegis_cluster.testing.simulator.programs import Programs
    from aegis_cluster.testing.simulator.tcp import Factory

KAFKA_PORT: Final = 9092
HTTP_PORT: Final = 8081
SILENCE_US: Final = 1 * SECOND
"""The time until clients notice that a machine has died without resetting its connections."""
FORMING_US: Final = 5 * SECOND
"""The longest wait for the nodes of a new cluster, of which a test may have killed one."""


class SimulatedGateway:
    """One gateway of a node.

    program: its process, while there is one.
    serve: puts the gateway together, and returns its factory of protocols.
    """

    def __init__(
        self,
        node: SimulatedNode,
        programs: Programs,
        arguments: GatewayArguments,
        serve: Callable[[GatewayArguments], Factory],
    ) -> None:
        self.program: Program | None = None
        self.failures: list[str] = []
        """The errors in its processes that nothing has handled."""
        self._node = node
        self._programs = programs
        self._arguments = arguments
        self._serve = serve
        programs.ports.on_demand[arguments.advertised] = self._start

    def _start(self) -> None:
        node = self._node
        (host, port) = self._arguments.advertised
        if not node.up:
            return
        program = self.program = self._programs.new(host)
        program.port = Port(node.number, port)
        program.loop.set_exception_handler(self._failed)
        address = node.address
        shards = tuple(control_endpoint(*address, shard) for shard in range(node.shards))
        has_store = node.remote_storage is not None
        arguments = replace(self._arguments, shards=shards, has_remote_storage=has_store)
        factory = cache(lambda: self._serve(arguments))  # in the program's loop
        self._server = self._programs.ports.listen(program, port, lambda: factory()())
        program.pause()
        self._begin(program)

    def _begin(self, program: Program) -> None:
        """Serve once the new cluster has all its nodes, for which `aegis cluster up` waits too."""
        node = self._node
        has_all_nodes = any(
            # A shard's `table` is the cluster's metadata.
            len(shard.table.nodes) >= len(self._arguments.nodes)
            for shard in node.running()
        )
        if not has_all_nodes and node.scheduler.now_us < FORMING_US:
            node.scheduler.after(10 * MS, self._begin, program)
        elif program is self.program and not node.paused:
            program.resume()

    def _failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        what = f"{context['message']} {context.get('exception')!r}"
        self.failures.append(f"the gateway at {self._arguments.advertised}: {what}")
        loop.default_exception_handler(context)

    def end(self, *, silent: bool = False) -> None:
        """End the process.

        silent: clients notice after a second, not at once.
        """
        program = self.program
        self.program = None
        if program is None:
            return
        self._server.close()
        if silent:
            program.pause()
            self._node.scheduler.after(SILENCE_US, program.kill)
        else:
            program.kill()

    def pause(self) -> None:
        if self.program is not None:
            self.program.pause()

    def resume(self) -> None:
        if self.program is not None:
            self.program.resume()


def add_gateways(nodes: Sequence[SimulatedNode], programs: Programs) -> None:
    """Give each node that has none its gateways, and a supervisor that reports the other nodes."""
    endpoints = {node: control_endpoint(*node.address) for node in nodes}
    for node in [node for node in nodes if not node.gateways]:
        node.supervisor = SimulatedSupervisor(node, nodes)
        node.listeners = (Listener(FIRST_LISTENER, node.name, KAFKA_PORT),)
        for port, serve in ((KAFKA_PORT, _kafka), (HTTP_PORT, _http)):
            arguments = GatewayArguments(
                node=NodeId(node.number),
                nodes=(endpoints[node], *(endpoints[peer] for peer in nodes if peer is not node)),
                advertised=HostPort(node.name, port),
                first_join_ms=Settings().first_join_ms,
            )
            node.gateways.append(SimulatedGateway(node, programs, arguments, serve))


def kafka_of(nodes: Iterable[SimulatedNode]) -> str:
    """The `bootstrap_servers` for Kafka clients."""
    return ",".join(f"{node.name}:{KAFKA_PORT}" for node in nodes)


def _kafka(given: GatewayArguments) -> Factory:
    return assemble(given).accept


def _http(given: GatewayArguments) -> Factory:
    from uvicorn.server import ServerState  # of the extra `http`, as is the next one

    from aegis_cluster.http.server import HttpConnection, HttpGateway, session_of
    from aegis_cluster.schemas.examiner import SchemaJobRunner, in_this_process

    schema_runner = SchemaJobRunner(in_this_process)
    state = ServerState()
    config = HttpGateway(session_of(given), given, schema_runner).configured(given.advertised.host)
    return lambda: HttpConnection(config, state, {})
