"""`aegis cluster up | init | down | status | kill | restart | finalize`.

`ClusterOptions` holds the requested settings of the nodes, and `running_process` identifies a
node's running process, if it has one.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from aegis_cluster import limits
from aegis_cluster.basics.project import has_node_files, project_directory
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import (
    Command,
    Output,
    ask_here,
    bootstrap_option,
    cluster_command,
    cluster_status,
    duration,
    has_nodes_here,
    json_option,
    prints_result,
    require_nodes,
    send_request,
    timeout_option,
)
from aegis_cluster.cli.nodes import from_directory, move_commands
from aegis_cluster.cli.nodes.chaos_command import chaos
from aegis_cluster.cli.output.terminal import note, write_json
from aegis_cluster.cli.recover.commands import recover_cluster
from aegis_cluster.config import load_streaming_config
from aegis_cluster.errors import ConfigError, Forbidden, Unavailable
from aegis_cluster.monitoring.explain.findings import join_names, pluralize
from aegis_cluster.node.directory.run_file import running_process
from aegis_cluster.node.local_cluster.control import LocalCluster
from aegis_cluster.node.local_cluster.local_keys import CLIENT
from aegis_cluster.node.local_cluster.node_files import (
    ClusterOptions,
    LocalNode,
    bootstrap_of,
    load_nodes,
)
from aegis_cluster.security.acl.grants import Grant, by_rule
from aegis_cluster.security.acl.model import Mode

READY_EVERY_S: Final = 0.25


@click.group()
def cluster() -> None:
    """Start, stop and inspect the cluster of this directory (./nodes, ./data)."""


cluster.add_command(chaos)
cluster.add_command(recover_cluster)


def local_cluster(directory: Path | None = None) -> LocalCluster:
    """The nodes of this project; the user hears of each step."""
    return LocalCluster(directory or project_directory(), probe=cluster_status, notify=note)


@contextmanager
def interruptible() -> Iterator[None]:
    """After Ctrl-C, say which nodes run, because they outlive the command."""
    try:
        yield
    except KeyboardInterrupt:
        note(f"aegis: interrupted; {_what_runs()}")
        raise


def http_options(command: Command) -> Command:
    """Give a command `--http` and `--http-port`."""
    command = click.option(
        "--http-port",
        type=click.IntRange(1, 65_535),
        help="Like --http, with this port for the first node; others have the next ones.  [default:"
        " as in ./nodes, or 8081]",
    )(command)
    return click.option(
        "--http", is_flag=True, help="Also serve HTTP: the schema registry, metrics and health."
    )(command)


def _remote_location(_context: click.Context, _option: click.Parameter, text: str | None) -> Any:
    from aegis_cluster.archives.location import directory_of
    from aegis_cluster.node_options import REMOTE_STORAGE

    if text is None:
        return None
    path = directory_of(text)
    try:
        return REMOTE_STORAGE.parse(os.path.abspath(path) if path and text else text.rstrip("/"))
    except ValueError:
        raise click.BadParameter(f"give {REMOTE_STORAGE.allowed}") from None


remote_storage_option: Final = click.option(
    "--remote-storage",
    metavar="PLACE",
    callback=_remote_location,
    help="Where tiered topics keep old messages: s3://bucket/prefix, gs://…, az://… or a"
    " directory.  [default: as in ./nodes, or none]",
)


def directory_to_start(wanted: ClusterOptions) -> Path:
    """A subdirectory gets a cluster of its own, unless `aegis init` has made it part of a project.
    Other data or other ports ask for a second cluster there too."""
    has_ports = wanted.base_port or wanted.kafka_port
    is_second = wanted.source or (has_ports and has_nodes_here())
    is_in_project = load_streaming_config().bootstrap is not None
    return project_directory() if is_in_project and not is_second else Path.cwd()


def bring_up(wanted: ClusterOptions, timeout_ms: int) -> list[LocalNode]:
    """Start the nodes of this directory with all that is wanted."""
    if wanted.http_port is not None:
        wanted = wanted._replace(http=True)
    directory = directory_to_start(wanted)
    wanted = wanted._replace(source=wanted.source or from_directory.project_data(directory))
    with interruptible():
        is_new = not has_node_files(directory)
        had_keys = not is_new and load_nodes(directory)[0].config.has_keys
        nodes = local_cluster(directory).up(wanted, seconds=timeout_ms / 1000)
        if wanted.source is not None:
            from_directory.move_project(directory)
        if nodes[0].config.security.key is not None and not had_keys:
            asyncio.run(ask_here(_enforce_acls, timeout_ms / 1000))
        # The data that `--from` has brought may still have to be replicated.
        if from_directory.is_unfinished():
            from_directory.finish(nodes, timeout_ms / 1000)
        elif is_new:
            from_directory.warn_of_data_left_out()
    return nodes


async def _enforce_acls(bootstrap: str, timeout: float, **access: Any) -> None:
    """Return when a cluster that has just got keys is closed. With data of release 0.7, the nodes
    would wait for `finalize`, as if they had had keys before."""
    from aegis_cluster.client.admin.acls import change_rules, read_acls, set_mode
    from aegis_cluster.client.admin.status import client_for

    async with client_for(bootstrap, timeout, **access) as (client, deadline):
        with suppress(Forbidden):  # the ACLs of a copy are enforced, and name other administrators
            await client.connect(deadline)
            if (await read_acls(client, deadline)).mode is Mode.OFF:
                users = [CLIENT, *(user.name for user in await client.users(None, deadline))]
                rules = by_rule(Grant(user, "admin") for user in users)
                await change_rules(client, rules, (), deadline)
                await set_mode(client, Mode.ENFORCE, deadline)


def http_urls(nodes: list[LocalNode]) -> list[str]:
    """Where these nodes serve HTTP."""
    configs = [node.config for node in nodes if node.config.http is not None]
    return [f"http{'s' if config.tls.certificate else ''}://{config.http}" for config in configs]


def http_lines(nodes: list[LocalNode]) -> Iterator[str]:
    """The addresses of HTTP and of the dashboard, for people."""
    if urls := http_urls(nodes):
        yield f"HTTP: {' '.join(urls)}"
    if with_ui := [node for node in nodes if node.config.http and node.config.http_ui]:
        yield f"Dashboard: {with_ui[0].config.http_public_url or http_urls(with_ui)[0]}/ui/"
        if with_ui[0].config.asks_login("http"):
            yield "Sign in as a user, whom `aegis user add NAME --admin` creates."


def _what_runs() -> str:
    try:
        nodes = load_nodes(project_directory())
    except ConfigError:
        return "nothing was started."
    running = [node.name for node in nodes if running_process(node.config.data) is not None]
    stopped = [node.name for node in nodes if node.name not in running]
    parts = []
    if running:
        verb, them = ("runs", "it") if len(running) == 1 else ("run", "them")
        parts.append(f"{join_names(running)} still {verb} (`aegis cluster down` stops {them})")
    if stopped:
        verb, them = ("does", "it") if len(stopped) == 1 else ("do", "them")
        parts.append(f"{join_names(stopped)} {verb} not run (`aegis cluster up` starts {them})")
    return f"{', '.join(parts)}."


@cluster.command()
@click.option(
    "--nodes",
    type=click.IntRange(1, limits.NODES_LOCAL_MAX),
    help="The number of nodes.  [default: as in ./nodes, or 3]",
)
@click.option(
    "--shards",
    type=click.IntRange(1, limits.SHARDS_PER_NODE_MAX),
    help="Processes of each node.  [default: as in ./nodes, or 1]",
)
@click.option(
    "--base-port",
    type=int,
    help="Node n uses ports from this + 100 n on: 7101 for node 1 by default. A stopped"
    " cluster, such as a copy, moves to these ports.  [default: as in ./nodes, or 7000]",
)
@from_directory.from_option
@click.option("--secure", is_flag=True, help="Encrypt and authenticate nodes and clients.")
@http_options
@click.option("--ui", is_flag=True, help="Like --http, with the dashboard and all messages.")
@remote_storage_option
@timeout_option("60s")
@prints_result
def up(
    *,
    nodes: int | None,
    shards: int | None,
    base_port: int | None,
    source: Path | None,
    secure: bool,
    http: bool,
    http_port: int | None,
    ui: bool,
    remote_storage: str | None,
    timeout_ms: int,
) -> Output:
    """Start the nodes that ./nodes describes, and wait until all of them are ready.

    If there is no ./nodes, it is created first, and a project that `aegis init` has made moves to
    the cluster with its data. Nodes that are already running keep running. With --secure, keys are
    created in ./nodes/keys, and ./aegis.toml makes commands and applications in this directory use
    them, as the administrator `client`. All others need a login and rights.

    --secure, --http, --ui and --remote-storage can be added later, and stay on. Running nodes are
    then restarted: for keys all together, and otherwise one after the other.

    \b
    Examples:
      aegis cluster up --nodes 3
      aegis cluster up --from ./data        (with the data of an application)
      aegis cluster up --base-port 8000     (a second one, in another directory)
      aegis cluster up --secure --http
      aegis cluster up --remote-storage s3://bucket/shop
    """
    wanted = ClusterOptions(nodes, shards, base_port, secure, http=http or ui, http_port=http_port)
    wanted = wanted._replace(http_ui=ui or None, source=source, remote_storage=remote_storage)
    running = bring_up(wanted, timeout_ms)
    addresses = bootstrap_of(running)
    listed = [
        {"name": node.name, "endpoint": node.config.endpoint, "data": str(node.config.data)}
        for node in running
    ]
    text = [f"{pluralize(len(running), 'node', 'serve')}: {addresses}"]
    urls = http_urls(running)
    text += http_lines(running)
    return {"bootstrap": addresses, "nodes": listed, "http": urls}, text


@cluster.command("init")
@bootstrap_option
@timeout_option("60s")
@prints_result
def init_command(bootstrap: str | None, timeout_ms: int) -> Output:
    """Initialize a cluster from running nodes with empty disks, and wait until it is ready.

    It waits until all `peers` answer. If any of them has a cluster, nothing changes, so it is safe
    to repeat. Do not run it at every start: after the loss of all disks, it initializes an empty
    cluster.

    \b
    Example:
      aegis cluster init --bootstrap tcp://10.0.0.1:7101 --secret-file secret
    """
    from aegis_cluster.client.admin.status import client_for
    from aegis_cluster.client.connection.cluster import addresses_of
    from aegis_cluster.node.bootstrap.initializing import Initialized, initialize

    async def work(addresses: str, timeout: float, **access: Any) -> Initialized:
        async with client_for(addresses, timeout, **access) as (client, deadline):
            return await initialize(client, addresses_of(addresses), deadline, note)

    require_nodes(bootstrap)
    done = asyncio.run(send_request(work))
    value = {"cluster_id": done.cluster_id, "new": done.is_new, "nodes": done.nodes}
    if done.is_new:
        return value, f"Initialized the cluster {done.cluster_id} with {join_names(done.nodes, 7)}."
    return value, f"The cluster {done.cluster_id} already exists. Nothing was changed."


@cluster.command()
@prints_result
def down() -> Output:
    """Stop all nodes. Their data stays; a node that hangs is killed.

    \b
    Example:
      aegis cluster down
    """
    with interruptible():
        names = [node.name for node in local_cluster().down()]
    return {"stopped": names}, f"{pluralize(len(names), 'node')} stopped"


@cluster.command()
@click.argument("node")
@prints_result
def kill(node: str) -> Output:
    """Send SIGKILL to all processes of NODE, as if it had crashed.

    \b
    Example:
      aegis cluster kill node-2
    """
    local_cluster().kill(node)
    return {"killed": node}, f"{node} is killed"


@cluster.command()
@click.argument("node")
@timeout_option("60s")
@prints_result
def restart(node: str, timeout_ms: int) -> Output:
    """Restart NODE, and wait until it is ready and has caught up.

    Then you can restart the next one. Clients keep working meanwhile.

    \b
    Example:
      aegis cluster restart node-2
    """
    with interruptible():
        local_cluster().restart(node, seconds=timeout_ms / 1000)
    return {"serves": node}, f"{node} serves"


@cluster.command()
@click.option("--all", "with_internal", is_flag=True, help="Also show internal topics.")
@click.option("--partitions", is_flag=True, help="Show a row for each partition.")
@click.option(
    "--ready",
    is_flag=True,
    help="Exit with 1 unless a node may be stopped: all have started, reach each other, and are in"
    " sync, and every topic has enough replicas.",
)
@click.option(
    "--wait",
    "wait_ms",
    callback=duration,
    metavar="DURATION",
    default="0s",
    help="Like --ready, but wait up to this long for readiness.",
)
@cluster_command("5s", with_engine=False, with_json=False)
@json_option
async def status(
    with_internal: bool, partitions: bool, ready: bool, wait_ms: int, as_json: bool
) -> None:
    """Say whether the cluster works; show its controller, nodes, leases, topics and consumers.

    The size of a topic is that of one copy. The topics that the cluster, processors and connectors
    keep for themselves are shown only if something is wrong with them.

    \b
    Examples:
      aegis cluster status
      aegis cluster status --partitions --all
      aegis cluster status --json
      aegis cluster status --ready --wait 5m
    """
    from aegis_cluster.cli.nodes.status_report import print_status

    view = await _status_when_ready(wait_ms / 1000)
    elsewhere = click.get_current_context().params["bootstrap"]
    is_here = not elsewhere and has_nodes_here()
    expected = [node.name for node in load_nodes(project_directory())] if is_here else []
    if as_json:
        write_json(view, default=datetime.isoformat)
    else:
        print_status(view, expected, with_internal=with_internal, partitions=partitions)
        if is_here and from_directory.is_unfinished():
            note(from_directory.NOT_REPLICATED)
    if (ready or wait_ms) and view["not_ready"]:
        raise CommandFailed(f"Stop no node now: {'; '.join(view['not_ready'])}.")


async def _status_when_ready(wait_s: float) -> dict[str, Any]:
    """The first status in which a node may be stopped, or else the last within this time."""
    from aegis_cluster.cli.consumers.consumer_commands import status_with_consumers

    deadline = time.monotonic() + wait_s
    while time.monotonic() < deadline:
        with suppress(Unavailable):
            if not (view := await send_request(status_with_consumers))["not_ready"]:
                return view
        await asyncio.sleep(READY_EVERY_S)
    return await send_request(status_with_consumers)


cluster.add_command(move_commands.rebalance)
cluster.add_command(move_commands.list_moves)


@cluster.command("finalize")
@click.option(
    "--without",
    metavar="NODE",
    multiple=True,
    help="Do not wait for this node, which is lost. It can only return with the new release.",
)
@cluster_command(with_engine=False)
async def finalize_command(without: tuple[str, ...]) -> Output:
    """Complete an upgrade: nodes can no longer go back to the previous release.

    Until then the cluster writes only what both releases can read. This fails while a node runs the
    older release or does not answer. A cluster with keys enforces ACLs from then on; if it did not
    before, its users get the preset --admin, which `aegis acl list` shows.

    \b
    Example, once every node was restarted with the new release:
      aegis cluster finalize
    """
    from aegis_cluster.client.admin.status import finalize

    release = await send_request(partial(finalize, without=without))
    text = f"the cluster is finalized at release {release}; nodes can no longer go back"
    return {"finalized": release}, text
