"""Gives a simulated cluster keys: each program has the key of the user whose name it has."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.security.key_owner import KeyFile, KeyOwner
from aegis_cluster.testing.knobs import patched
from aegis_cluster.testing.simulator.machine import Machine
from aegis_cluster.testing.simulator.network import CLIENTS_FROM
from aegis_cluster.testing.simulator.process import SimulatedProcess

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from aegis_cluster.broker.context import ShardContext
    from aegis_cluster.testing.world import World

HOST: Final = "10.0.0.7"


class Users:
    """keys: the owners whose keys the nodes list. Node n has the gateway key `gateway-n`."""

    world: World
    more_keys: tuple[KeyFile, ...] = ()

    def __init__(self) -> None:
        self.keys = {"admin"}
        self.owners: dict[bytes, str] = {}
        """The owner of the key of each connection."""

    def _key_files(self) -> tuple[KeyFile, ...]:
        usual = (KeyFile(name, f"key-of-{name}", f"{name}.pub") for name in sorted(self.keys))
        return (*usual, *self.more_keys)

    def with_keys(self) -> AbstractContextManager[None]:
        """Return the block within which `world` has to be created and run."""
        context = Machine.context
        requested, request = SimulatedProcess.requested, SimulatedProcess._request

        def list_keys(machine: Machine, shard: int, boot: int) -> ShardContext:
            return replace(
                context(machine, shard, boot),
                gateway_keys=(f"key-of-gateway-{machine.number}",),
                client_keys=self._key_files,
            )

        def note_owner(process: Any, listener: Any, origin: bytes, message: Any) -> None:
            machine = process._network.machine_of(origin) or 0
            if machine > CLIENTS_FROM:
                self.owners[origin] = self.world._programs.all[machine - CLIENTS_FROM - 1].name
            elif machine:
                self.owners[origin] = f"gateway-{machine}"
            requested(process, listener, origin, message)

        def with_proof(process: Any, listener: Any, origin: bytes, message: Any) -> None:
            if listener == "peers":
                request(process, listener, origin, message)
            elif name := self.owners.get(origin):  # nobody can repeat what is encrypted
                proof = str(KeyOwner(name, "" if name == "operator" else f"key-of-{name}", HOST))
                process.shard.client_api.handle(listener, origin, message, proof)

        return patched(
            [
                (Machine, "context", list_keys),
                (SimulatedProcess, "requested", note_owner),
                (SimulatedProcess, "_request", with_proof),
            ]
        )
