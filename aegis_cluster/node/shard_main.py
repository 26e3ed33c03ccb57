"""The shard process: `python -m aegis_cluster.node.shard_main`, started by a node's supervisor.

The exit code tells the supervisor what to do: 0 means that the shard was asked to stop; 3 that its
settings or ports are wrong, so another start would fail too; 4 that the disk failed; 5 and 6 that
it lacks space or descriptors; 7 and 8 that its node was removed; 9 that its disk has gone back in
time. Any other code is a crash.
"""

from __future__ import annotations

import argparse
import gc
import logging
import random
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.context import ShardContext, Timeouts
from aegis_cluster.broker.disk_rollback import DiskRolledBack
from aegis_cluster.broker.loop import CHECKPOINT, COMPACT, READ, SYNC, ShardLoop, monotonic_ms
from aegis_cluster.broker.metadata.removal import NodeRemoved
from aegis_cluster.broker.network.sockets import Sockets
from aegis_cluster.broker.network.supervisor_channel import SupervisorChannel
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.broker.network.workers import Workers
from aegis_cluster.config import control_endpoint, data_endpoint, peers_endpoint
from aegis_cluster.errors import AegisError, ConfigError, Refused, StorageFailed
from aegis_cluster.host import system
from aegis_cluster.host.child_log import log_to_parent
from aegis_cluster.ids import ShardId
from aegis_cluster.limits import TAIL_CACHE_BYTES
from aegis_cluster.network.shard_board import ShardHeartbeats
from aegis_cluster.node.compaction_child import ChildCompactor
from aegis_cluster.node.diagnostics import node_diagnostics
from aegis_cluster.node.directory.address_file import read_address_book, write_address_book
from aegis_cluster.node.directory.identity import load_identity, note_release, with_stored_node_id
from aegis_cluster.node.directory.removal import note_removed
from aegis_cluster.node.node_security import gateway_keys, listening_host, node_keys
from aegis_cluster.node.supervision import (
    EXIT_CONFIG,
    EXIT_DISK_ROLLBACK,
    EXIT_LEFT,
    EXIT_NO_DESCRIPTORS,
    EXIT_NO_SPACE,
    EXIT_REMOVED,
    EXIT_STORAGE,
)
from aegis_cluster.node_config import NodeConfig, own_node_config
from aegis_cluster.security.keys import PublicKey
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.files.reserve import NO_SPACE
from aegis_cluster.storage.files.shard_disk import NO_DESCRIPTOR
from aegis_cluster.storage.store import ShardStore
from aegis_cluster.storage.types import StoreLimits
from aegis_cluster.wire import descriptions

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.node.directory.identity import Identity
    from aegis_cluster.wire.messages.records import AskView, LeaseAction, LeaseState, View

SWITCH_INTERVAL_S: Final = 0.0005
"""The longest time in seconds that a worker thread waits for the interpreter after a sync."""

GC_THRESHOLD: Final = 50_000
"""The number of new objects between two runs of the garbage collector. Replaying logs creates
millions of objects that stay.
"""

GC_THRESHOLD_SHORT: Final = 100
"""The collector's threshold with little memory: a few objects in a cycle may hold a request of
megabytes."""

log = logging.getLogger(__name__)


def open_shard(
    stack: ExitStack,
    config: NodeConfig,
    identity: Identity,
    shard: ShardId,
    boot_id: str,
    sockets: Sockets,
    *,
    supervisor: SupervisorChannel | None = None,
    embedded: bool = False,
    clients_remain: bool = True,
    leases: Callable[[AskView | LeaseAction], View | LeaseState] | None = None,
) -> tuple[ShardLoop, Workers]:
    """Open the files of a shard, and create its loop and helper threads. The stack closes them all,
    and the sockets.

    clients_remain: clients of the node's last run may still be alive.
    """
    disk = RealDisk()
    context = ShardContext(
        cluster_id=identity.cluster_id,
        me=identity.member,
        name=config.name,
        address=config.address,
        shard=shard,
        shards=config.shards,
        boot_id=boot_id,
        initial_members=tuple(initial_member.member for initial_member in identity.initial_members),
        peers=config.numbered_peers,
        join=config.others,
        book=read_address_book(config.data),  # the stored addresses of the nodes
        in_memory=config.durability == "memory",
        event_index=str(config.data / "index" / f"streams-{shard}.sqlite"),
        scratch_directory=str(config.data),
        finalized=identity.release,  # the release that it has irreversibly upgraded to
        embedded=not clients_remain,
        leases=leases,
        listeners=listeners_of(config),
        rack=config.rack or "",
        group_retention_ms=config.group_retention_ms,
        machine=partial(node_diagnostics, config, is_embedded=embedded),
        gateway_keys=gateway_keys(config),
        has_keys=config.has_keys,
        has_secret=config.has_secret,
        has_gone_back=identity.has_gone_back,  # the disk was restored from an old copy
        first_nodes=identity.first_nodes,
        client_keys=sockets.client_keys,
        timeouts=Timeouts.of(config.election_timeout_ms, config.link_timeout_ms),
        memory_share=config.memory_share,
        leader_return_ms=config.leader_return_ms,
        remote_storage=config.remote_storage or "",
        inode=config.data.stat().st_ino,
    )
    stack.callback(sockets.close)
    limits = StoreLimits(
        page_cache_bytes=config.page_cache_bytes,
        tail_cache_bytes=int(TAIL_CACHE_BYTES * context.memory_share),
    )
    store = ShardStore(disk, str(config.data), shard, clock_ms=monotonic_ms, limits=limits)
    stack.callback(store.close)
    after_workers = stack.enter_context(ExitStack())
    workers = Workers(SYNC, CHECKPOINT, READ, COMPACT)
    compactor = ChildCompactor()
    stack.callback(workers.close)
    stack.callback(compactor.stop)
    loop = ShardLoop(
        context=context,
        store=store,
        sockets=sockets,
        workers=workers,
        rng=random.Random(),
        supervisor=supervisor,
        compact=compactor,
        note_release=partial(note_release, store.disk, str(config.data)),
        store_book=(lambda _: None)
        if embedded
        else partial(write_address_book, store.disk, config.data),
        remote_storage=_remote_storage_opener(config.remote_storage),
    )
    after_workers.callback(loop.shard.events.close)
    after_workers.callback(loop.shard.later.close)
    after_workers.callback(loop.shard.producer_memory.scratch.close)
    return loop, workers


def _remote_storage_opener(location: str | None) -> Callable[[], Archive] | None:
    """Raises `ConfigError` for a wrong setting."""
    if location is None:
        return None
    from aegis_cluster.archives.location import open_archive

    @cache
    def open_store() -> Archive:
        archive = open_archive(location, must_exist=True)
        archive.stop_retries()  # the shard has its own, and reports each failure
        return archive

    try:
        open_store()
    except ConfigError as error:
        if error.details.get("key") != "AWS_PROFILE":  # whose login may only be away
            raise
    return open_store


def listeners_of(config: NodeConfig) -> tuple[descriptions.Listener, ...]:
    """Return the addresses that are advertised to Kafka clients for this node."""
    if config.kafka_reached_at is None:
        return ()
    advertised = {
        descriptions.FIRST_LISTENER: config.kafka_reached_at,
        **config.advertised_listeners,
    }
    return tuple(descriptions.Listener(name, *address) for name, address in advertised.items())


def _lead_what_is_alone(loop: ShardLoop) -> None:
    """Let replicas that are their log's only voter stand for election without a timeout."""
    manager = loop.shard.manager
    for partition in list(manager.partitions.values()):
        if partition.integrity.is_alone:
            manager.campaigns.want(partition)
            manager.due(partition)


def run(
    config: NodeConfig,
    shard: ShardId,
    boot_id: str,
    supervisor: SupervisorChannel | None,
    operator: PublicKey | None = None,
    board: ShardHeartbeats | None = None,
) -> None:
    """Serve until SIGTERM.

    operator: the public key of the supervisor, if the node has keys.
    """
    identity = load_identity(RealDisk(), config)
    keys = node_keys(config, operator)
    host = listening_host(config)
    port = config.base_port
    endpoints = {
        Listener.PEERS: peers_endpoint(host, port, shard),
        Listener.CONTROL: control_endpoint(host, port, shard),
        Listener.DATA: data_endpoint(host, port, shard),
    }
    sockets = Sockets(
        endpoints, keys=keys, insecure=config.insecure, memory_share=config.memory_share
    )
    stack = ExitStack()  # after an error, the process ends at once and closes nothing
    loop, _ = open_shard(stack, config, identity, shard, boot_id, sockets, supervisor=supervisor)
    if keys is not None:
        keys.issued = lambda: loop.shard.table.issued_keys
        keys.knows_all_issued = lambda: loop.shard.metadata.is_fresh
    signal.signal(signal.SIGTERM, lambda *_: loop.stop())
    _lead_what_is_alone(loop)
    # Replaying large logs takes seconds. Do it before the shard is reachable, so that no client
    # waits.
    loop.shard.turn(monotonic_ms())
    gc.collect()
    gc.freeze()
    is_short = config.memory_share < 1
    gc.set_threshold(GC_THRESHOLD_SHORT if is_short else GC_THRESHOLD, *gc.get_threshold()[1:])
    log.info(
        "Shard %s of %s serves at %s, %s.", shard, config.name, control_endpoint(host, port, shard),
        f"with the public key {keys.own.public}" if keys else "without keys",
    )  # fmt: skip
    if supervisor is not None and board is not None:
        supervisor.send_heartbeat = partial(board.turned, shard)
    loop.run()
    stack.close()


def main(arguments: list[str] | None = None) -> int:
    """Parse the command line and run the shard. Returns its exit code."""
    parser = argparse.ArgumentParser(prog="aegis-shard", description=__doc__)
    parser.add_argument("--config", type=Path)
    parser.add_argument("--shard", type=int, required=True)
    parser.add_argument("--boot-id", required=True)
    parser.add_argument("--supervisor-fd", type=int)
    parser.add_argument("--board-fd", type=int)
    parser.add_argument("--operator")
    options = parser.parse_args(arguments)
    inherited = options.supervisor_fd
    log_to_parent()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    system.raise_open_files_limit()  # each partition keeps segments open
    try:
        config = with_stored_node_id(own_node_config(options.config))
        board = None if options.board_fd is None else ShardHeartbeats(options.board_fd)
        if board is not None:  # "auto" may mean another number by now
            config = replace(config, shards=len(board.shards))
        run(
            config,
            ShardId(options.shard),
            options.boot_id,
            None if inherited is None else SupervisorChannel(socket.socket(fileno=inherited)),
            options.operator and PublicKey(options.operator),
            board,
        )
    except NodeRemoved as removed:
        log.warning("%s", removed)
        note_removed(config.data, str(removed))
        return EXIT_LEFT if removed.has_served else EXIT_REMOVED
    except DiskRolledBack as went_back:
        log.error("%s", went_back)  # noqa: TRY400
        return EXIT_DISK_ROLLBACK
    except (ConfigError, StorageFailed) as error:
        log.error("%s", error)  # noqa: TRY400 - people get the sentence
        return EXIT_CONFIG if isinstance(error, ConfigError) else _storage_code(error)
    except AegisError as error:
        # An unexpected error needs its traceback in the node's log.
        log.error("%s", error, exc_info=not isinstance(error, Refused))  # noqa: TRY400
        return 1
    return 0


def _storage_code(error: StorageFailed) -> int:
    number = error.details.get("errno")
    if number in NO_DESCRIPTOR:
        return EXIT_NO_DESCRIPTORS
    return EXIT_NO_SPACE if number in NO_SPACE else EXIT_STORAGE


if __name__ == "__main__":
    sys.exit(main())
