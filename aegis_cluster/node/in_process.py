"""Runs a node with one shard in a thread of the caller's process, for embedded mode.

The idea: this is the same node that `aegis node run` starts, with the same files, loop and
requests. Only its listeners are `inproc://` addresses of a ZeroMQ context that it shares with the
client. So a directory can be used in both ways, one after the other.

The rule it protects: the directory stays locked while its files are open. A shard that fails stops
for good and reports it. It never continues with files that may be damaged.
"""

from __future__ import annotations

import logging
import os
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

import zmq

from aegis_cluster import versions
from aegis_cluster.broker.loop import READ, monotonic_ms
from aegis_cluster.broker.network.sockets import Sockets
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.cluster.controller import register_node
from aegis_cluster.config import NodeAddress, control_endpoint
from aegis_cluster.errors import ConfigError, CorruptLog, InvariantBroken, NotReady, StorageFailed
from aegis_cluster.host import owners
from aegis_cluster.host.node_thread import NodeThread
from aegis_cluster.ids import METADATA_LOG, NodeId, ShardId
from aegis_cluster.limits import RAFT_TICK_MS
from aegis_cluster.node.directory.address_file import has_other_nodes
from aegis_cluster.node.directory.copies import detach_if_copied, file_of
from aegis_cluster.node.directory.identity import (
    FILE_SYSTEM_ENTRIES,
    SHARED_NAME,
    Identity,
    InitialMember,
    load_identity,
    make_directory,
    note_release,
    read_identity,
    write_identity,
)
from aegis_cluster.node.directory.lock import lock_directory
from aegis_cluster.node.directory.ownership import is_root_in_user_directory, require_own_files
from aegis_cluster.node.directory.run_file import running_process
from aegis_cluster.node.embedded_gateways import ONLY_NODE
from aegis_cluster.node.lease_file import LeaseFile
from aegis_cluster.node.shard_main import open_shard
from aegis_cluster.node_config import NodeConfig, load_node_config
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.node_dir import prepare_node_dir

if TYPE_CHECKING:
    from aegis_cluster.broker.loop import ShardLoop
    from aegis_cluster.broker.network.workers import Workers
    from aegis_cluster.broker.shard import Shard
    from aegis_cluster.node.embedded_gateways import OneNodeEndpoints
    from aegis_cluster.storage.files.disk import Lock

CONTROL_ENDPOINT: Final = "inproc://aegis-control"
DATA_ENDPOINT: Final = "inproc://aegis-data"
_PEERS_ENDPOINT: Final = "inproc://aegis-peers"
"""An endpoint that is not used, because this node has no peers."""
NODE_NAME: Final = "node-1"
FIRST_ADDRESS: Final = NodeAddress("127.0.0.1", 7100)
"""The address of a node without a node file. Nothing listens there."""
CATCH_UP_MS: Final = 30_000
"""The time limit between recovery and serving. Usually this takes only a few syncs."""
LOCK_CHECK_MS: Final = 100
REMOVED: Final = "Its directory or its lock file was removed or replaced"

T = TypeVar("T")

log = logging.getLogger(__name__)


class InProcessNode:
    """One node with one shard. `start` and `close` block; call them from one thread.

    durability: `"fsync"` or `"memory"`, as in a node's file.
    on_failed: called once, on the shard's thread, if the shard fails after its start.
    listens_also: where other processes of this machine can connect, such as a gateway.
    clients_remain: those of the node's last run may still be alive.
    """

    def __init__(
        self,
        directory: Path,
        *,
        durability: str = "fsync",
        on_failed: Callable[[BaseException], None],
        listens_also: OneNodeEndpoints | None = None,
        clients_remain: bool = False,
    ) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._directory = absolute(directory)
        self.is_new = False
        """Whether `start` has found the directory without data."""
        self._clients_remain = clients_remain
        self._durability = durability
        self._on_failed = on_failed
        self._listens_also = listens_also
        self._lock: Lock | None = None
        self._workers: Workers | None = None
        self._loop: ShardLoop | None = None
        self._thread: threading.Thread | None = None
        self._started = threading.Event()
        self._failure: BaseException | None = None

    def start(self) -> None:
        """Lock the directory, create or recover its files, and serve.

        Raises `NotReady` if another process or engine uses the directory; `ConfigError` if it
        belongs to a node of a larger cluster; `Corruption`; `StorageFailed`.
        """
        try:
            gives_files = is_root_in_user_directory(str(self._directory))
            config, identity = self._take_directory(gives_files=gives_files)
            prepare_node_dir(RealDisk(), str(config.data), config.shards)
            thread = NodeThread(
                target=self._run, args=(config, identity), name="aegis-shard", daemon=True
            )
            self._thread = thread
            try:
                thread.start()
            except Exception:  # `close` could not join it, and would hide this error
                self._thread = None
                raise
            self._started.wait()
            if self._failure is not None and self._loop is None:
                raise self._failure
        except BaseException as error:
            self.close()
            if isinstance(error, OSError | StorageFailed) or isinstance(error.__cause__, OSError):
                require_own_files(str(self._directory))
            raise

    def close(self) -> None:
        """Stop serving and unlock the directory. Acknowledged data is already on disk."""
        if self._thread is not None:
            loop = self._loop
            workers = self._workers
            if loop is not None and workers is not None and self._thread.is_alive():
                loop.stop()
                workers.submit(READ, lambda: None, lambda _: None)  # wakes the loop up
            self._thread.join()
            self._thread = None
        if self._lock is not None:
            self._lock.release()
            self._lock = None
        self.context.destroy(linger=0)  # the loop may have left links open

    def call(self, work: Callable[[Shard], T]) -> Future[T]:
        """Run a function on the thread of the running shard, for a test's sandbox."""
        loop = self._loop
        future = Future[T]()
        assert loop is not None
        assert self._workers is not None

        def run(_: object) -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(work(loop.shard))
                except Exception as error:  # noqa: BLE001 - the caller gets it
                    future.set_exception(error)

        self._workers.submit(READ, lambda: None, run)
        return future

    # ---- the directory

    def _take_directory(self, *, gives_files: bool) -> tuple[NodeConfig, Identity]:
        disk = RealDisk()
        directory = str(self._directory)
        try:
            make_directory(disk, directory)
            self._lock = lock_directory(disk, directory)
        except NotReady as error:
            if running_process(self._directory) is None:
                raise
            raise NotReady(
                f"{directory} is in use by {error.details['holder']}, as a node of a cluster."
                f" Connect to that cluster{_how_to_connect(self._directory)}.",
                **error.details,
            ) from None
        except OSError as error:
            raise ConfigError(
                f"{directory} cannot be used: {error.strerror}. Choose a directory that this user"
                " may write to.",
                path=directory,
            ) from error
        identity = read_identity(disk, directory)
        if identity is None:
            identity = new_identity()
            self.is_new = True
            write_identity(disk, directory, identity)
        elif gives_files:  # those that an earlier release has left
            owners.chown_tree(directory, but=FILE_SYSTEM_ENTRIES)
        if not identity.is_only_initial_member or has_other_nodes(self._directory):
            raise _belongs_to_others(self._directory, identity.node)
        address = NodeAddress(
            identity.initial_members[0].host, identity.initial_members[0].base_port
        )
        config = NodeConfig(NODE_NAME, address.base_port, self._directory, (address,), address.host)
        note_release(disk, directory, versions.FLOOR)
        detach_if_copied(config, None, log.info)  # a copied directory gets a new cluster id
        return replace(config, durability=self._durability), load_identity(disk, config)

    # ---- the thread

    def _run(self, config: NodeConfig, identity: Identity) -> None:
        """Create, run and close everything that the shard owns."""
        endpoints = {
            Listener.PEERS: _PEERS_ENDPOINT,
            Listener.CONTROL: CONTROL_ENDPOINT,
            Listener.DATA: DATA_ENDPOINT,
        }
        with ExitStack() as stack:
            stack.callback(self._started.set)
            try:
                sockets = Sockets(endpoints, context=self.context)
                if self._listens_also is not None:
                    sockets.listen_also(Listener.CONTROL, self._listens_also.control)
                    sockets.listen_also(Listener.DATA, self._listens_also.data)
                remain = self._clients_remain
                leases = LeaseFile(config.data / SHARED_NAME / "leases", holders_remain=remain)
                loop, self._workers = open_shard(
                    stack,
                    config,
                    identity,
                    ShardId(0),
                    uuid.uuid4().hex,
                    sockets,
                    embedded=True,
                    clients_remain=remain,
                    leases=leases.answer,
                )
                if set(loop.shard.table.nodes) - {identity.node}:  # others have joined
                    raise _belongs_to_others(config.data, identity.node)
                _lead(loop)
                _catch_up(loop, str(config.data))
                loop.shard.retention.prepare_all()
                self._loop = loop
                self._started.set()
                self._serve(loop)
            except (Exception, InvariantBroken) as error:  # noqa: BLE001 - top of a thread
                self._broke_down(error)

    def _serve(self, loop: ShardLoop) -> None:
        """Run the loop while the directory is there; writes to removed files would succeed."""
        check_ms = 0

        def check_lock() -> bool:
            nonlocal check_ms
            if (now_ms := monotonic_ms()) >= check_ms:
                check_ms = now_ms + LOCK_CHECK_MS
                if self._lock is not None and not self._lock.holds():
                    raise StorageFailed(REMOVED)
            return False

        # `check_lock` is the loop's stop condition, and stops it only by raising.
        loop.run(check_lock, maintains=True)

    def _broke_down(self, error: BaseException) -> None:
        self._failure = error
        if self._loop is not None:  # otherwise `start` raises it
            log.error("The node in %s has stopped: %s", self._directory, error)
            self._on_failed(error)


def absolute(directory: Path) -> Path:
    """Return a path in which `~` is the home directory, unless a folder of that name exists."""
    return Path(os.path.abspath(directory if directory.exists() else os.path.expanduser(directory)))


def new_identity() -> Identity:
    """The identity of a new cluster of one node, which uses the newest release's formats."""
    initial_member = InitialMember(ONLY_NODE, uuid.uuid4().hex, *FIRST_ADDRESS)
    return Identity(uuid.uuid4().hex, *initial_member.member, (initial_member,), versions.NEWEST)


def _belongs_to_others(directory: Path, node: NodeId) -> ConfigError:
    """The error for a node of a larger cluster, which has only part of the data."""
    return ConfigError(
        f"{directory} belongs to node {node} of a cluster of several nodes, which cannot be opened"
        f" alone. Start the cluster and connect to it{_how_to_connect(directory)}.",
        path=str(directory),
    )


def _how_to_connect(directory: Path) -> str:
    if (file := file_of(directory)) is None:
        return ""
    config = load_node_config(file)
    addresses = ",".join([config.endpoint, *(control_endpoint(*other) for other in config.others)])
    return f": call `connect()` with AEGIS_BOOTSTRAP={addresses}"


def _lead(loop: ShardLoop) -> None:
    """Become the leader of all partitions at once, because there is no other node."""
    manager = loop.shard.manager
    for partition in list(manager.partitions.values()):
        partition.replica.campaign()
        manager.due(partition)


def _catch_up(loop: ShardLoop, directory: str) -> None:
    """Run the loop until this start of the node is registered.

    The metadata then contains everything that was ever committed, so no existing topic seems to be
    missing.
    """
    shard = loop.shard
    last_ms = monotonic_ms()
    waited_ms = 0

    def is_registered() -> bool:
        # `register_node` returns None if the metadata needs no update for this node.
        return register_node(shard.table, shard.context.node_info) is None

    def is_over() -> bool:
        """Count at most one tick per turn, because a turn that replays logs may take long."""
        nonlocal waited_ms, last_ms
        now_ms = monotonic_ms()
        waited_ms = waited_ms + min(now_ms - last_ms, RAFT_TICK_MS)
        last_ms = now_ms
        return is_registered() or _damage(shard) is not None or waited_ms > CATCH_UP_MS

    loop.run(is_over)
    if not is_registered():
        raise CorruptLog(
            f"The metadata in {directory} cannot be used: {_damage(shard) or 'it took too long'}."
            " Restore the directory from a backup, or see what is readable in it.",
            path=directory,
        )


def _damage(shard: Shard) -> str | None:
    """Describe the damage to the metadata's log, if there is any."""
    metadata = shard.manager.partitions.get(METADATA_LOG)
    return None if metadata is None else metadata.integrity.damage
