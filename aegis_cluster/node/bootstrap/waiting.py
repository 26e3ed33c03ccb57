"""Runs a node with an empty disk until it has a cluster, before any shard starts."""

from __future__ import annotations

import asyncio
import signal
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.broker.network.sockets import Sockets
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.config import control_endpoint
from aegis_cluster.host import system
from aegis_cluster.node.bootstrap.answers import answer
from aegis_cluster.node.bootstrap.asking import PAUSE_S
from aegis_cluster.node.bootstrap.empty_node import EmptyNode
from aegis_cluster.node.bootstrap.probes import serve_probes
from aegis_cluster.node.bootstrap.seeking import ClusterDiscovery
from aegis_cluster.node.directory.adding import described
from aegis_cluster.node.directory.duplicates import is_duplicate, mark_duplicate
from aegis_cluster.node.directory.entering import end_waiting, enter_cluster, own_incarnation
from aegis_cluster.node.directory.identity import RESTORE_NAME, has_data
from aegis_cluster.node.node_security import listening_host, node_keys, secrets_of
from aegis_cluster.node.supervisor import STOP_SIGNALS
from aegis_cluster.security.key_owner import KeyOwner
from aegis_cluster.security.secret import admin_links
from aegis_cluster.storage.files.disk import RealDisk

if TYPE_CHECKING:
    from aegis_cluster.node.bootstrap.empty_node import ClusterEntry
    from aegis_cluster.node_config import NodeConfig

POLL_S: Final = 0.02


def wait_for_cluster(config: NodeConfig, notify: Callable[[str], None]) -> bool:
    """Return True once the node's directory has an identity, and False if the node was asked to
    stop before. Raises `ConfigError`."""
    return asyncio.run(_wait(config, notify))


async def _wait(config: NodeConfig, notify: Callable[[str], None]) -> bool:
    disk = RealDisk()
    directory = str(config.data)

    def store(entry: ClusterEntry) -> None:
        enter_cluster(disk, config.data, config.others, *entry)
        how = "is an initial member of" if entry.is_initial_member else "joins"
        notify(f"{config.name} {how} cluster {entry.cluster_id}, as node {entry.me.node}")

    def is_restoring() -> bool:
        return disk.exists(f"{directory}/{RESTORE_NAME}") or (
            empty_node.entry is None and has_data(directory)
        )

    async def wait_for_restore() -> None:
        while empty_node.entry is not None or not has_data(directory):  # noqa: ASYNC110
            await asyncio.sleep(PAUSE_S)
        end_waiting(disk, config.data)
        notify(f"{config.name} starts from a restored backup")

    me = replace(described(config), incarnation=own_incarnation(disk, directory, _random_id))
    empty_node = EmptyNode(
        me,
        config.peers,
        draw=_random_id,
        store=store,
        is_duplicate=is_duplicate(disk, directory, config.name),
        store_refusal=partial(mark_duplicate, disk, directory, config.name),
        is_restoring=is_restoring,
    )
    secrets = secrets_of(config)
    seeker = ClusterDiscovery(
        empty_node,
        [control_endpoint(*other) for other in config.others],
        notify,
        admin_links(secrets) if secrets else None,
        insecure=config.insecure,
    )
    stop = asyncio.Event()
    with ExitStack() as stack:
        for number in STOP_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:
                system.on_signal(asyncio.get_running_loop(), number, stop.set)
        endpoint = control_endpoint(listening_host(config), config.base_port)
        keys = node_keys(config)
        if keys is not None:
            # Without metadata, this node cannot know which client keys the cluster has issued.
            keys.knows_all_issued = lambda: False
        sockets = Sockets({Listener.CONTROL: endpoint}, keys=keys, insecure=config.insecure)
        stack.callback(sockets.close)
        for address in filter(None, (config.http, config.http_metrics)):
            stack.callback((await serve_probes(empty_node, config, address)).close)
        work = stop.wait(), seeker.seek(), wait_for_restore(), _listen(empty_node, sockets)
        async with background_tasks(*work) as tasks:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                task.result()
    return not stop.is_set()


async def _listen(empty_node: EmptyNode, sockets: Sockets) -> None:
    while True:
        sockets.poll(0)
        for origin, message in iter(partial(sockets.receive, Listener.CONTROL), None):
            is_admin = not sockets.proof or KeyOwner.read(sockets.proof).is_operator
            if (reply := answer(empty_node, message, is_admin=is_admin)) is not None:
                sockets.reply(Listener.CONTROL, origin, reply)
        list(sockets.disconnected_clients())
        await asyncio.sleep(POLL_S)


def _random_id() -> str:
    return uuid.uuid4().hex
