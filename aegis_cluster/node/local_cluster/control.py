"""Starts, stops, kills and restarts the nodes that a directory's `./nodes` describes.

The idea: the node files say what should run. Run (pid) files, processes and replies of the nodes
show what does run, and each command changes only the difference. So a failed `up` can simply be
repeated: it formats empty directories and starts nodes that do not run. A node's file is changed
only while the node is down, so a node that runs does what its file says.

The rule it protects: a command returns when it has done what it promises, or it says what is wrong.
If a node has ended, the error contains the end of its log. If one does not answer, the error names
it after the time limit.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, BinaryIO, Final

from aegis_cluster import limits, versions
from aegis_cluster.basics.project import NODES_DIRECTORY
from aegis_cluster.cluster.internal_logs import USUAL_MAX
from aegis_cluster.errors import (
    AegisError,
    ConfigError,
    NotReady,
    Unavailable,
    UnsupportedVersion,
    WrongCluster,
)
from aegis_cluster.host import children, owners, system
from aegis_cluster.network.gateway_arguments import require_http_libraries
from aegis_cluster.node import processes
from aegis_cluster.node.directory.copies import separate_nodes
from aegis_cluster.node.directory.format_plan import format_nodes
from aegis_cluster.node.directory.identity import PLAN_NAME, cluster_id_in
from aegis_cluster.node.directory.run_file import remove_run_file, running_process, write_run_file
from aegis_cluster.node.local_cluster import adoption
from aegis_cluster.node.local_cluster.catching_up import CatchUpTracker
from aegis_cluster.node.local_cluster.discovery import runs_here
from aegis_cluster.node.local_cluster.free_ports import free_base_port, is_taken, taken_port
from aegis_cluster.node.local_cluster.kafka_probe import is_served, serves
from aegis_cluster.node.local_cluster.local_keys import write_node_key
from aegis_cluster.node.local_cluster.node_files import (
    ClusterOptions,
    FileEdit,
    LocalNode,
    changes_for,
    check_agrees,
    ensure_nodes,
    load_nodes,
    lock_node_files,
    new_gateways,
    new_nodes,
    prepare,
    write,
)
from aegis_cluster.node.local_cluster.port_changes import moves_for
from aegis_cluster.node.log import last_lines, size_of_log
from aegis_cluster.node.polling import tries_until
from aegis_cluster.node.supervisor import STOP_SIGNALS
from aegis_cluster.node_config import without_node_settings
from aegis_cluster.storage.files.disk import RealDisk

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.config import HostPort, NodeAddress
    from aegis_cluster.node_config import NodeConfig

UP_SECONDS: Final = 60.0
_PROBE_SECONDS: Final = 1.0
_LOG_LINES: Final = 8
_OUTPUT_BYTES: Final = 4_096
_KILL_MS: Final = 10_000
_OTHER_PORTS: Final = "others: `aegis cluster up --base-port 8000`"


type Probe = Callable[[str, float], dict[str, Any]]
"""Asks one node, at an endpoint and with a timeout in seconds, for its view of the cluster, in the
format of `aegis cluster status --json`. Raises `AegisError` if the node does not answer, or not
yet."""


@dataclass(slots=True)
class _Started:
    """A node that this process has started."""

    node: LocalNode
    pid: int
    output: BinaryIO
    """The node's standard error in a temporary file. The node uses it until its log is open."""
    log_end: int
    """The size of its log before this start."""

    def exit_code(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        return system.exit_code(self.pid)

    def last_output(self) -> list[str]:
        """Return the last lines of its log and its standard error since this start."""
        self.output.seek(0)
        output = self.output.read(_OUTPUT_BYTES).decode(errors="replace").splitlines()
        logged = last_lines(self.node.config.data, _LOG_LINES, since=self.log_end)
        return logged + output[-_LOG_LINES:]


def node_command(file: Path) -> list[str]:
    """Return the command line that runs the node of this file."""
    aegis = children.python_command("aegis_cluster.cli", outlives_parent=True)
    return [*aegis, "node", "run", "--config", str(file)]


class LocalCluster:
    """The nodes of `directory/nodes`, and the commands for them.

    notify: is called with a sentence about each step, for the waiting user.
    command: returns the command line that runs a node from its file.
    taken_port: returns the first port of a node that is taken, from its address and its number of
        shards.
    """

    def __init__(
        self,
        directory: Path,
        *,
        probe: Probe,
        notify: Callable[[str], None],
        command: Callable[[Path], list[str]] = node_command,
        taken_port: Callable[[NodeAddress, int], int | None] = taken_port,
    ) -> None:
        system.require_nodes()
        self._directory = directory.absolute()
        self._taken_port = taken_port
        self._probe = probe
        self._notify = notify
        self._command = command

    def up(self, wanted: ClusterOptions, *, seconds: float = UP_SECONDS) -> list[LocalNode]:
        """Start the nodes that do not run, and return when every node serves.

        Nodes that lack keys or a gateway get them, and are restarted if they run: for a gateway one
        after the other, for keys all at once.

        A stopped cluster moves to the wanted base port.

        Raises `WrongCluster` or `Unavailable` if others use the ports. If that was so before the
        start, nothing was written or started.
        """
        deadline = time.monotonic() + seconds
        if wanted.http:
            require_http_libraries()
        folder = self._directory / NODES_DIRECTORY
        owners.make_folders(folder)
        with lock_node_files(folder):
            try:
                wanted = self._with_free_ports(wanted)
                new = new_nodes(self._directory, wanted)
                for config in new:
                    _require_gateway_ports(config.name, new_gateways(config, wanted, new).items())
                    self._require_ports(config)
                if wanted.source is not None:
                    adoption.check(self._directory, wanted.source, new)
                if not new:
                    self._move(load_nodes(self._directory), wanted)
                nodes = ensure_nodes(self._directory, wanted)
            finally:
                with contextlib.suppress(OSError):  # it is empty if no node file was written
                    folder.rmdir()
            if wanted.source is not None:
                adoption.begin(self._directory)
            dead = [node for node in nodes if running_process(node.config.data) is None]
            self._prepare_start(nodes)
            changes = changes_for(nodes, wanted)
            for change in changes:
                _require_gateway_ports(change.node.name, change.gateways.items())
            prepare(changes)
            if any(change.brings_keys for change in changes):
                self._stop(nodes, hand_over=False)
                dead = nodes
            self._write([change for change in changes if change.node in dead])
            owners.chown_tree(folder)
            is_new = not any(cluster_id_in(node.config.data) for node in nodes)
            format_nodes(RealDisk(), [node.config for node in nodes], str(folder / PLAN_NAME))
            try:
                self._start_and_wait(dead, nodes, deadline)
            except WrongCluster:  # another cluster took the ports after the check
                self._stop(dead, hand_over=False)
                raise
            for change in changes:
                if change.node not in dead:
                    self._restart(change.node, deadline, [change])
            nodes = load_nodes(self._directory)
            self._wait_for_gateways(nodes, deadline)
            if is_new:
                self._wait_for_voters(nodes, deadline)
        return nodes

    def _move(self, nodes: list[LocalNode], wanted: ClusterOptions) -> None:
        """Give a stopped cluster the wanted ports."""
        if any(runs_here(node.config.data) for node in nodes):
            return
        moves = moves_for(nodes, wanted)
        moved = [move.node for move in moves]
        if moved:
            check_agrees(moved, wanted)
            for node in moved:
                self._require_ports(node.config)
            twin = next((node.config.endpoint for node in nodes if self._has_twin(node)), None)
            write(moves)
            self._notify(f"the nodes have the ports from {wanted.base_port} on now")
            separate_nodes(moved, self._notify, original=twin and f"the cluster at {twin}")

    def _has_twin(self, node: LocalNode) -> bool:
        """Whether a node with the same cluster id answers at the address of this stopped one."""
        if self._taken_port(node.config.address, 1) is None:
            return False
        try:
            view = self._probe(node.config.endpoint, _PROBE_SECONDS)
        except AegisError:
            return False
        return bool(view.get("cluster_id") == cluster_id_in(node.config.data))

    def _prepare_start(self, nodes: list[LocalNode]) -> None:
        """Check the ports of all nodes that do not run, and give a copied cluster a new ID.

        A node whose own ports are free must not start either, because it would reach the others.
        """
        stopped = [node for node in nodes if not runs_here(node.config.data)]
        for node in stopped:
            self._require_ports(node.config)
        if len(stopped) == len(nodes):
            separate_nodes(nodes, self._notify)

    def _write(self, changes: list[FileEdit]) -> None:
        write(changes)
        for change in changes:
            added = [*change.gateways, *(["keys"] if change.brings_keys else [])]
            file = change.node.file.relative_to(self._directory)
            if added:
                self._notify(f"added {' and '.join(added)} to {file}")
            if change.replaced:
                self._notify(f"set {' and '.join(change.replaced)} in {file}")

    def _with_free_ports(self, wanted: ClusterOptions) -> ClusterOptions:
        """Choose other base ports if the default ones are taken, for users who only need to know
        Kafka's port."""
        new = new_nodes(self._directory, wanted)
        if (
            wanted.kafka
            and wanted.base_port is None
            and any(self._taken_port(config.address, config.shards) for config in new)
        ):
            return wanted._replace(base_port=free_base_port(len(new), new[0].shards))
        return wanted

    def _require_ports(self, config: NodeConfig, *, needs_view: bool = True) -> None:
        """Raise an error if a port of a node that does not run is taken.

        needs_view: False lets another program have the port of the optional lease service (view).
        """
        port = self._taken_port(config.address._replace(host=config.listens_at), config.shards)
        if port is None:
            _require_gateway_ports(config.name, config.gateway_addresses)
            return
        try:
            view = self._probe(config.endpoint, _PROBE_SECONDS)
        except AegisError:
            if port == config.base_port and not needs_view:
                return
            raise Unavailable(
                f"Port {port}, which {config.name} needs, is taken by another program; `ss -ltnp`"
                f" shows which. Stop that, or choose {_OTHER_PORTS}. Nothing was started.",
                port=port,
            ) from None
        raise _another_cluster(config, is_twin=view.get("cluster_id") == cluster_id_in(config.data))

    def add(self, change: FileEdit, join: Callable[[NodeConfig], object], seconds: float) -> None:
        """Give a new node its keys, its directory and its file, and return when it serves.

        join: makes it a member of the cluster.
        """
        deadline = time.monotonic() + seconds
        node = change.node
        with lock_node_files(self._directory / NODES_DIRECTORY):
            others = [other for other in load_nodes(self._directory) if other.name != node.name]
            self._require_ports(node.config)
            write_node_key(node.config, [other.config for other in others])
            join(node.config)
            write([change])
            self._start_and_wait([node], [node], deadline)
            if all(runs_here(other.config.data) for other in others):
                self._wait_for_gateways(load_nodes(self._directory), deadline)

    def down(self) -> list[LocalNode]:
        """Stop every node. Returns those that were running.

        Leaders do not hand over, because all nodes stop.
        """
        nodes = load_nodes(self._directory, with_removed=True)
        with lock_node_files(self._directory / NODES_DIRECTORY):
            running = [node for node in nodes if running_process(node.config.data) is not None]
            self._stop(running, hand_over=False)
        return running

    def kill(self, name: str) -> LocalNode:
        """Kill a node's supervisor and shards at the same time, as a crash would."""
        node = _named(load_nodes(self._directory), name)
        identity = running_process(node.config.data)
        if identity is None or not processes.kill(identity, _KILL_MS):
            raise NotReady(f"{name} does not run", node=name)
        return node

    def pause(self, name: str) -> None:
        """Suspend all processes of a node. Raises `NotReady` unless it runs."""
        identity = running_process(_named(load_nodes(self._directory), name).config.data)
        if identity is None:
            raise NotReady(f"{name} does not run", node=name)
        processes.suspend(identity, is_paused=True)

    def resume(self, name: str) -> None:
        """Let a node continue, if it is paused."""
        identity = running_process(_named(load_nodes(self._directory), name).config.data)
        if identity is not None:
            processes.suspend(identity, is_paused=False)

    def stop(self, name: str) -> None:
        """Stop a node in order, if it runs."""
        self._stop([_named(load_nodes(self._directory), name)], hand_over=True)

    def start(self, name: str) -> None:
        """Start a node, unless it runs. This does not wait, since it may lack a majority."""
        node = _named(load_nodes(self._directory), name)
        if running_process(node.config.data) is None:
            with tempfile.TemporaryFile() as output:
                self._start(node, output)

    def wait_until_ready(self, nodes: list[LocalNode], *, seconds: float = UP_SECONDS) -> None:
        """Return when these nodes and their gateways serve, and all have caught up."""
        deadline = time.monotonic() + seconds
        self._wait_until_serving(nodes, {}, deadline)
        names = {node.name for node in nodes}
        for node in nodes:
            self._wait_until_caught_up(node, deadline, lambda other: other.name in names)
        self._wait_for_gateways(nodes, deadline)

    def restart(self, name: str, *, seconds: float = UP_SECONDS) -> LocalNode:
        """Stop a node in order if it runs, start it, and return when it serves and has caught up.

        Then the next node may be restarted without delaying writes.
        """
        deadline = time.monotonic() + seconds
        nodes = load_nodes(self._directory)
        node = _named(nodes, name)
        with lock_node_files(self._directory / NODES_DIRECTORY):
            if not any(runs_here(other.config.data) for other in nodes):
                self._prepare_start(nodes)
            elif not runs_here(node.config.data):
                self._require_ports(node.config, needs_view=False)
            self._restart(node, deadline, [])
        return node

    def _restart(self, node: LocalNode, deadline: float, changes: list[FileEdit]) -> None:
        view: dict[str, Any] = {"nodes": []}
        if running_process(node.config.data) is not None:
            try:
                view = self._probe(node.config.endpoint, _PROBE_SECONDS)
            except UnsupportedVersion:
                raise  # the node could not start again beside the others
            except AegisError:
                pass
        _require_finalized(view)
        self._stop([node], hand_over=True)
        self._write(changes)
        self._start_and_wait([node], [node], deadline)
        self._wait_until_caught_up(node, deadline, lambda other: running_process(other.config.data))

    # Starting

    def _start_and_wait(
        self, dead: list[LocalNode], nodes: list[LocalNode], deadline: float
    ) -> None:
        """Start the nodes that do not run, and return when all of `nodes` serve."""
        with contextlib.ExitStack() as files:
            started = {}
            for node in dead:
                output = files.enter_context(_output_file())
                started[node.name] = self._start(node, output)
            self._wait_until_serving(nodes, started, deadline)

    def _start(self, node: LocalNode, output: BinaryIO) -> _Started:
        """Start a supervisor in its own session, so that it survives this terminal."""
        self._notify(f"starting {node.name}")
        log_end = size_of_log(node.config.data)
        pid = system.start_detached(
            self._command(node.file),
            output,
            STOP_SIGNALS,
            without_node_settings(children.environment()),
        )
        with contextlib.suppress(OSError):  # the node itself reports what is wrong, or frees space
            write_run_file(
                node.config.data, processes.process_identity(pid, str(node.file)), boot_id=""
            )
        return _Started(node, pid, output, log_end)

    def _wait_until_serving(
        self, nodes: list[LocalNode], started: dict[str, _Started], deadline: float
    ) -> None:
        waiting = list(nodes)
        for _ in tries_until(deadline):
            for node in waiting:
                _check_alive(node, started.get(node.name))
            try:
                while waiting:
                    self._check_serves(waiting[0], nodes)
                    self._notify(f"{waiting.pop(0).name} serves")
            except WrongCluster, ConfigError, UnsupportedVersion:
                raise  # waiting cannot solve these
            except AegisError as error:
                reason = str(error)
                missing = error.details.get("missing")
            else:
                return
        unready = next((node for node in nodes if node.name == missing), waiting[0])
        raise _too_late(waiting, reason, unready)

    def _wait_for_gateways(self, nodes: list[LocalNode], deadline: float) -> None:
        """Return when every gateway answers, and those for Kafka clients know all others."""
        brokers = sum(node.config.kafka is not None for node in nodes)
        for node in nodes:
            config = node.config
            if config.kafka is not None:
                _wait_for_gateway(node, config.kafka, partial(serves, config, brokers), deadline)
            if http := config.http or config.http_metrics:
                _wait_for_gateway(node, http, partial(is_served, http), deadline)

    def _wait_for_voters(self, nodes: list[LocalNode], deadline: float) -> None:
        """Return when the metadata of a new cluster has all its voters; it begins with three."""
        if len(nodes) >= USUAL_MAX:  # the usual number of voters in a large cluster
            for _ in tries_until(deadline):
                with contextlib.suppress(AegisError):
                    metadata_status = self._probe(nodes[0].config.endpoint, _PROBE_SECONDS).get(
                        "metadata"
                    )
                    if metadata_status is None or len(metadata_status["in_sync"]) >= USUAL_MAX:
                        return

    def _wait_until_caught_up(
        self, node: LocalNode, deadline: float, runs: Callable[[LocalNode], object]
    ) -> None:
        stopped = [other.name for other in load_nodes(self._directory) if not runs(other)]
        catching_up = CatchUpTracker(node.name, stopped)
        missing = ["no node has answered yet"]
        for _ in tries_until(deadline):
            _check_alive(node, None)
            with contextlib.suppress(AegisError):
                missing = catching_up.missing(self._probe(node.config.endpoint, 3 * _PROBE_SECONDS))
            if not missing:
                return
        raise Unavailable(
            f"{node.name} serves, but has not caught up in time: {', '.join(missing[:5])}. Restart"
            " no other node before `aegis cluster status` shows its replicas in sync.",
            node=node.name,
        )

    def _check_serves(self, node: LocalNode, nodes: list[LocalNode]) -> None:
        """Raise `NotReady` unless the node answers and sees itself and all others as alive.

        Raises `WrongCluster` if another cluster answers at its address, and `UnsupportedVersion`.
        """
        view = self._probe(node.config.endpoint, _PROBE_SECONDS)
        stored_id = cluster_id_in(node.config.data)
        if stored_id and view.get("cluster_id", stored_id) != stored_id:
            raise _another_cluster(node.config)
        alive = {seen["name"] for seen in view["nodes"] if seen["alive"]}
        missing = [other.name for other in nodes if other.name not in alive]
        if missing:
            reason = f"{node.name} does not see {', '.join(missing)} yet"
            raise NotReady(reason, missing=missing[0])

    # Stopping

    def _stop(self, nodes: list[LocalNode], *, hand_over: bool) -> None:
        """Ask all nodes at once to stop. Kill those that still run after the time limit."""
        ending = {}
        for node in nodes:
            identity = running_process(node.config.data)
            process = processes.find(identity) if identity else None
            if identity is not None and process is not None:
                self._notify(f"stopping {node.name}")
                ending[process] = (node.name, identity)
        for process in ending:
            processes.terminate(process, at_once=not hand_over)
        for process in processes.wait_for_end(list(ending), limits.NODE_STOP_MS):
            name, identity = ending[process]
            self._notify(f"{name} does not exit; it is killed")
            processes.kill(identity, _KILL_MS)
        for node in nodes:
            remove_run_file(node.config.data)


def _require_finalized(view: Mapping[str, Any]) -> None:
    """Refuse to stop a node that could not start again while the others run."""
    if len(view["nodes"]) > 1:
        release = versions.release_of(f"{view['release']['finalized']}.0")
        if release < versions.FLOOR:
            raise versions.never_finalized(release)


_PORT_OPTIONS: Final = {"http": "--http-port", "http_metrics": "http_metrics"}


def _require_gateway_ports(name: str, gateways: Iterable[tuple[str, HostPort]]) -> None:
    """Raise `Unavailable` if the port of a gateway is taken."""
    for key, served_at in gateways:
        if is_taken(*served_at):
            option = _PORT_OPTIONS.get(key, "aegis kafka up --port")
            raise Unavailable(
                f"Port {served_at.port}, which {name} needs for `{key}`, is taken by another"
                " program; `ss -ltnp` shows which. Stop that, or choose another port: with"
                f" `{option}`, or in the configuration files if they name this one. Nothing was"
                " started.",
                port=served_at.port,
            )


def _output_file() -> BinaryIO:
    try:
        return tempfile.TemporaryFile()
    except OSError:  # the disk is full, and the node has to start all the same
        return open(os.devnull, "w+b")


def _another_cluster(config: NodeConfig, *, is_twin: bool = False) -> WrongCluster:
    twin = " One of the two is a copy of the other." if is_twin else ""
    return WrongCluster(
        f"Another cluster answers at {config.endpoint}, so the ports of {config.name} are taken."
        f"{twin} Stop that one, or choose {_OTHER_PORTS}.",
        endpoint=config.endpoint,
    )


def _named(nodes: list[LocalNode], name: str) -> LocalNode:
    for node in nodes:
        if node.name == name:
            return node
    known = ", ".join(node.name for node in nodes)
    raise ConfigError(f"there is no node {name} here; nodes: {known}", node=name)


def _wait_for_gateway(
    node: LocalNode, address: HostPort, answers: Callable[[float], bool], deadline: float
) -> None:
    """Return when a gateway is ready.

    answers: asks it, with a timeout in seconds.
    """
    for _ in tries_until(deadline):
        _check_alive(node, None)
        if answers(_PROBE_SECONDS):
            return
    raise _too_late([node], f"its gateway at {address} is not ready", node)


def _check_alive(node: LocalNode, started: _Started | None) -> None:
    """Raise `Unavailable` with the end of the log if the node has ended."""
    if started is None:
        if running_process(node.config.data) is None:
            raise _with_log(f"{node.name} has ended", last_lines(node.config.data, _LOG_LINES))
        return
    code = started.exit_code()
    if code is not None:
        text = f"{node.name} ended while starting, with code {code}"
        raise _with_log(text, started.last_output(), code=code)


def _too_late(waiting: list[LocalNode], reason: str, unready: LocalNode) -> Unavailable:
    """Return the error for nodes that have not started in time.

    unready: the node whose log the error shows.
    """
    names = ", ".join(node.name for node in waiting)
    lines = last_lines(unready.config.data, _LOG_LINES)
    return _with_log(f"{names} did not serve in time: {reason}", lines, nodes=names)


def _with_log(text: str, lines: list[str], **details: Any) -> Unavailable:
    """Return an error that has lines of a log as its notes."""
    error = Unavailable(f"{text}:" if lines else text, **details)
    for line in lines:
        error.add_note(f"  {line}")
    return error
