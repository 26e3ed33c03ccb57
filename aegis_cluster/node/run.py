"""Runs one node from start to end, for `aegis node run`.

The idea: all checks come before any change. The settings are read, the directory is locked and its
identity is checked. Only then are the journals of the last run replayed into segments, so that the
number of shards may change, and the shards start.

The rule it protects: no shard uses a directory that this process has not locked. The lock is lost
if the directory is removed and created again while the node runs.
"""

from __future__ import annotations

import os
import re
import time
import traceback
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.config import SECRET_VARIABLE, variable_of
from aegis_cluster.errors import AegisError, ConfigError
from aegis_cluster.host import children, sizing, system
from aegis_cluster.limits import MIB
from aegis_cluster.network.shard_board import ShardHeartbeats
from aegis_cluster.node.deaths import ProcessExitLog
from aegis_cluster.node.directory.copies import detach_if_copied
from aegis_cluster.node.directory.identity import (
    load_identity,
    make_directory,
    note_release,
    read_identity,
    renew_incarnation,
    with_stored_node_id,
)
from aegis_cluster.node.directory.lock import lock_directory
from aegis_cluster.node.directory.removal import require_member
from aegis_cluster.node.directory.run_file import remove_run_file, write_run_file
from aegis_cluster.node.directory.secured import check_keys
from aegis_cluster.node.gateways import (
    BIND_S,
    GatewayProcess,
    arguments_of,
    gateways_of,
    warnings_of,
)
from aegis_cluster.node.local_cluster.free_ports import is_taken
from aegis_cluster.node.log import NodeLog, kept_stderr, last_lines
from aegis_cluster.node.node_security import (
    listening_host,
    new_operator,
    operator_links,
    secrets_of,
)
from aegis_cluster.node.own_address import require_no_original
from aegis_cluster.node.polling import tries_for
from aegis_cluster.node.processes import process_identity
from aegis_cluster.node.supervisor import Supervisor
from aegis_cluster.node.view_process import VIEW_MODULE, ViewProcess
from aegis_cluster.node_config import own_node_config
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.files.reserve import NO_SPACE, retry_with_reserve
from aegis_cluster.storage.node_dir import prepare_node_dir

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.ids import ShardId
    from aegis_cluster.node.directory.identity import Identity
    from aegis_cluster.node.own_address import NodeAt
    from aegis_cluster.node.processes import ProcessIdentity
    from aegis_cluster.node_config import NodeConfig
    from aegis_cluster.security.keys import LinkKeys, PublicKey


type StepDown = Callable[[str, float, LinkKeys | None, str], None]
"""Asks the shard at a control endpoint to hand over its leaderships within some seconds, if it
belongs to the cluster with an id. The caller provides this function, because this package does not
use the client.
"""
type FindCluster = Callable[[NodeConfig, Callable[[str], None]], bool]
"""Waits until an empty directory has an identity, and logs why. Returns False if the node was asked
to stop before."""

CUT_SHORT: Final = (
    "the last run did not log its end. Unless the lines above say why, its supervisor was killed"
    " (SIGKILL: by a command, or by the kernel for lack of memory), or the machine stopped."
)
_START_OR_END: Final = re.compile(r"\S+ supervisor: (\S+ starts: |(?P<end>\S+ has ended$|ends: ))")
_LAST_LINES: Final = 20


def run_node(
    config_file: Path | None,
    written: NodeConfig | None = None,
    *,
    step_down: StepDown,
    find_cluster: FindCluster | None = None,
    node_at: NodeAt | None = None,
) -> bool:
    """Run the node until it is asked to stop. Returns False if it ended for another reason.

    config_file: None: all its settings are in the environment.
    written: its settings, if the caller has read them.
    find_cluster: None: an empty directory is an error.
    """
    system.require_nodes()
    written = written or own_node_config(config_file)
    _pin(written)
    config = with_stored_node_id(written)
    disk = RealDisk()
    directory = str(config.data)
    boot_id = uuid.uuid4().hex
    if find_cluster is None or config.security.key is not None or read_identity(disk, directory):
        load_identity(disk, config)
    else:
        _make_data_directory(config)
    require_member(config.data)
    lock = lock_directory(disk, directory)
    was_cut_short = _was_cut_short(config.data)
    stack = ExitStack()
    stack.callback(lock.release)
    stderr = stack.enter_context(kept_stderr())
    log = NodeLog(
        config.data,
        also=stderr if config.log_to_stderr else None,
        takes_stderr=True,
        json_of=config.name if config.log_format == "json" else None,
    )
    stack.callback(log.close)
    say = partial(log.write, "supervisor")
    try:
        deaths = ProcessExitLog(config.data)
        if was_cut_short:
            say(CUT_SHORT, "WARNING")
            deaths.was_cut_short()
        say(f"{config.name} starts: pid {os.getpid()}, boot {boot_id}")
        _require_ports(config)
        mark = process_identity(os.getpid(), str(config_file or "run"))
        announce = _Announcer(config, mark, boot_id)
        announce()
        if find_cluster is not None and read_identity(disk, directory) is None:
            if not find_cluster(config, say):
                remove_run_file(config.data)
                say(f"{config.name} has ended")
                return True
            config = with_stored_node_id(written)
            _require_ports(config)
        check_keys(config)
        note_release(disk, directory, versions.FLOOR)
        detach_if_copied(written, config_file, say)  # a copied directory gets a new cluster id
        identity = load_identity(disk, config)
        if node_at is not None:
            is_named = config.name == written.name or written.id is not None
            # Refuse a copied directory whose original node still runs.
            require_no_original(config, node_at, is_named=is_named)
        operator = new_operator(config)
        links = operator_links(config)
        prepare_node_dir(disk, directory, config.shards)
        # Shared memory with the heartbeats of the shards.
        board = ShardHeartbeats.create(config.shards)
        stack.callback(board.close)
        for warning in warnings_of(config):
            say(f"WARNING {warning}")
        _fit_memory(config, say)
        arguments = arguments_of(config, identity.cluster_id, board.descriptor, identity.release)
        gateways = [
            GatewayProcess(gateway, arguments, notify=partial(log.relay, gateway.name))
            for gateway in gateways_of(config)
        ]
        command = view_command(config_file, identity, boot_id, board)
        supervisor = Supervisor(
            shards=config.shards,
            command=lambda shard, start: shard_command(config_file, shard, start, operator),
            step_aside=lambda shard, wait_s: step_down(
                config.control_endpoint(shard), wait_s, links, identity.cluster_id
            ),
            log=log,
            board=board,
            view=ViewProcess(command, [board.descriptor], notify=partial(log.relay, "view")),
            gateways=gateways,
            holds_files=lock.holds,
            on_tick=announce,
            deaths=deaths,
            # Makes a directory that was restored from an old copy a new Raft member.
            renew=partial(
                retry_with_reserve, disk, directory, partial(renew_incarnation, disk, directory)
            ),
        )
        was_asked = supervisor.run()
        if lock.holds():
            remove_run_file(config.data)
        say(f"{config.name} has ended")
        if not was_asked:
            require_member(config.data)
        return was_asked
    except BaseException as error:
        if not isinstance(error, AegisError):
            log.relay("supervisor", traceback.format_exc(), "ERROR")
        say(f"ends: {error}", "ERROR")
        raise
    finally:
        stack.close()


def _fit_memory(config: NodeConfig, say: Callable[[str], None]) -> None:
    """Prepare for a limit of memory, and say what it means."""
    if (limit := config.memory_limit) is None:
        return
    share = config.memory_share
    least = sizing.least_bytes(config.shards, config.gateway_count)
    children.keep_less_memory(share)
    if share < 1:
        say(f"with {limit // MIB} MB of memory, caches and buffers have {share:.0%} of their size")
    if limit < least:
        say(f"WARNING This node needs {least // MIB} MB of memory, or it may be killed under load.")


def _pin(config: NodeConfig) -> None:
    """Give this run's processes the secret and the address of its start, whenever they begin. A
    platform replaces the file of a secret under running nodes."""
    if secrets := secrets_of(config):
        os.environ[SECRET_VARIABLE] = ",".join(secrets)
        for name in ("host", "base_port", "bind"):
            os.environ[variable_of(name)] = str(getattr(config, name) or "")


def _make_data_directory(config: NodeConfig) -> None:
    try:
        make_directory(RealDisk(), str(config.data))
    except OSError as error:
        raise ConfigError(
            f"The data directory {config.data} cannot be created: {error.strerror}. Create it for"
            " the user that runs the node.",
            path=str(config.data),
        ) from error


def _was_cut_short(directory: Path) -> bool:
    """Whether the log has lines of a run that did not log its end."""
    lines = last_lines(directory, _LAST_LINES)
    marks = [found for line in lines if (found := _START_OR_END.match(line))]
    return bool(lines) and not (marks and marks[-1]["end"])


@dataclass(slots=True)
class _Announcer:
    """Writes the run file (a pid file). On a completely full disk, that has to wait for a shard's
    start."""

    config: NodeConfig
    mark: ProcessIdentity
    boot_id: str
    is_done: bool = False

    def __call__(self) -> None:
        if self.is_done:
            return
        write = partial(write_run_file, self.config.data, self.mark, boot_id=self.boot_id)
        try:
            retry_with_reserve(RealDisk(), str(self.config.data), write)
            self.is_done = True
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise


def _require_ports(config: NodeConfig) -> None:
    """Raise `ConfigError` if another process listens at the node's address. It may be the original
    of this directory, which nothing here may talk to."""
    port = int(config.endpoint.rpartition(":")[2])
    # The shards of a killed node take a moment to end.
    if all(is_taken(listening_host(config), port) for _ in tries_for(BIND_S)):
        raise ConfigError(
            f"Port {port}, which {config.name} needs, is taken; `ss -ltnp` shows by which"
            " program. Stop that, or choose other ports in the configuration files.",
            port=port,
        )


def _config_option(config_file: Path | None) -> list[str]:
    return [] if config_file is None else ["--config", str(config_file)]


def view_command(
    config_file: Path | None, identity: Identity, boot_id: str, board: ShardHeartbeats
) -> list[str]:
    """Return the command line of the view's process, without the descriptor of its socket."""
    return [
        *children.python_command(VIEW_MODULE),
        *_config_option(config_file),
        "--node", str(identity.node),
        "--cluster-id", identity.cluster_id,
        "--boot-id", boot_id,
        "--since-ms", str(time.time_ns() // 1_000_000),
        "--board-fd", str(board.descriptor),
    ]  # fmt: skip


def shard_command(
    config_file: Path | None, shard: ShardId, boot_id: str, operator: PublicKey | None = None
) -> list[str]:
    """Return the command line of a shard's process.

    boot_id: identifies this start.
    """
    return [
        *children.python_command("aegis_cluster.node.shard_main"),
        *_config_option(config_file),
        "--shard", str(shard),
        "--boot-id", boot_id,
        *([] if operator is None else [f"--operator={operator}"]),
    ]  # fmt: skip
