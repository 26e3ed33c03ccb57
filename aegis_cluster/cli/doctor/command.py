"""`aegis doctor`: finds the nodes to check, and prints the results, the worst first.

The area "doors" covers network listeners.
"""

from __future__ import annotations

import asyncio
import os
import tomllib
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final, Unpack

import click

from aegis_cluster.basics.project import (
    has_node_files,
    project_directory,
)
from aegis_cluster.cli.app import FAILED
from aegis_cluster.cli.connection import bootstrap_option, json_option, send_request, timeout_option
from aegis_cluster.cli.doctor.checks import Check, check_diagnostics
from aegis_cluster.cli.output.terminal import say, write_json
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.config import variable_of
from aegis_cluster.errors import AegisError
from aegis_cluster.host import system
from aegis_cluster.ids import NodeId
from aegis_cluster.monitoring.explain.findings import join_names, pluralize
from aegis_cluster.node_config import own_node_config

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status import ConnectionOptions
    from aegis_cluster.node_config import NodeConfig

    Checks = dict[str, list[Check]]

AREAS: Final = ("limits", "clock", "disk", "ports", "doors", "capture")
_COLOURS: Final = {"problem": "red", "warning": "yellow", "ok": None}


@click.command()
@click.argument("path", required=False, type=UserPath(exists=True, path_type=Path))
@click.option("--all", "with_ok", is_flag=True, help="Also show the checks that found nothing.")
@click.option("--strict", is_flag=True, help="Also exit with 1 for warnings.")
@bootstrap_option
@timeout_option("10s")
@json_option
def doctor(
    path: Path | None,
    with_ok: bool,
    strict: bool,
    bootstrap: str | None,
    timeout_ms: int,
    as_json: bool,
) -> int:
    """Check limits, clock, disk, ports and listeners, and say what to do.

    PATH is a node's configuration file or data directory, or a directory with ./nodes (default: the
    node of AEGIS_DATA, or the current directory). The nodes need not be running. With --bootstrap,
    it checks a running cluster. For the file of a connector, it makes the checks of `aegis cdc
    check`. The exit code is 1 if there is a problem.

    \b
    Examples:
      aegis doctor
      aegis doctor /etc/aegis/node.toml
      aegis doctor --bootstrap tcp://10.0.0.1:7101 --json
    """
    if path is None and os.environ.get(variable_of("node.data")) and not _names_bootstrap():
        config = own_node_config(None)
        system.raise_open_files_limit()  # as a node does
        checks = {config.name: _of_node(config, timeout_ms / 1000)}
    elif path is None and bootstrap:
        checks = asyncio.run(send_request(_of_cluster))
    else:
        checks = _of_path((path or project_directory()).absolute(), timeout_ms / 1000)
    levels = [check.level for its_checks in checks.values() for check in its_checks]
    problems = levels.count("problem")
    warnings = levels.count("warning")
    if as_json:
        rows = [
            {"node": name, **check._asdict()}
            for name, node_checks in checks.items()
            for check in node_checks
        ]
        write_json({"problems": problems, "warnings": warnings, "checks": rows})
    else:
        _show(checks, with_ok=with_ok)
        verdict = f"{pluralize(problems, 'problem')} and {pluralize(warnings, 'warning')}"
        say(f"{verdict} in {len(levels)} checks.")
    return FAILED if problems or (strict and warnings) else 0


def _names_bootstrap() -> bool:
    source = click.get_current_context().get_parameter_source("bootstrap")
    return source is click.core.ParameterSource.COMMANDLINE


def _show(checks: Mapping[str, list[Check]], *, with_ok: bool) -> None:
    """Print each check once, with all nodes that it is about."""
    nodes: defaultdict[Check, list[str]] = defaultdict(list)
    for name, its_checks in checks.items():
        for check in its_checks:
            nodes[check].append(name)
    order = list(_COLOURS)
    for check in sorted(nodes, key=lambda each: (order.index(each.level), AREAS.index(each.area))):
        if with_ok or check.level != "ok":
            area = "listeners" if check.area == "doors" else check.area  # JSON keeps "doors"
            line = f"{check.level}: {area} of {join_names(nodes[check])}: {check.what}"
            say(line, colour=_COLOURS[check.level])
            say(*([f"  What to do: {check.do}"] if check.do else []))


async def _of_cluster(
    bootstrap: str, timeout: float, **access: Unpack[ConnectionOptions]
) -> Checks:
    from aegis_cluster.cli.doctor.running import check_nodes
    from aegis_cluster.client.admin.status import client_for

    async with client_for(bootstrap, timeout, stale_ok=True, **access) as (cluster, deadline):
        await cluster.connect(deadline)
        infos = [info for _, info in sorted(cluster.metadata.nodes.items())]
        what = "No node has joined yet."
        do = "Start a majority of the nodes."
        nobody = {"the cluster": [Check("ports", "problem", "no_nodes", what, do)]}
        return await check_nodes(cluster, infos, deadline) or nobody


def _of_path(path: Path, timeout: float) -> Checks:
    from aegis_cluster.cli.doctor.local import check_directory, replicas_in
    from aegis_cluster.node.diagnostics import machine_diagnostics
    from aegis_cluster.node.directory.copies import file_of
    from aegis_cluster.node.local_cluster.node_files import load_nodes

    if _is_connector(path):
        return _of_connector(path)
    system.raise_open_files_limit()  # as a node does
    if path.is_dir() and has_node_files(path):
        configs = [node.config for node in load_nodes(path)]
    elif file := file_of(path) if path.is_dir() else path:
        configs = [own_node_config(file)]
    else:
        checks = [
            *check_diagnostics(machine_diagnostics(path), replicas_in(path)),
            *check_directory(path),
        ]
        return {"this machine": checks}
    return {config.name: _of_node(config, timeout) for config in configs}


def _is_connector(path: Path) -> bool:
    try:
        return "cdc" in tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except OSError, ValueError:
        return False


def _of_connector(file: Path) -> Checks:
    from aegis_cluster.cdc.configuration import load_connector
    from aegis_cluster.cdc.preflight import check_connector

    config = load_connector(file)
    checks = [
        Check("capture", "ok" if found.level == "note" else found.level, *found[2:])
        for found in check_connector(config)
    ]
    return {config.source.name: checks}


def _of_node(config: NodeConfig, timeout: float) -> list[Check]:
    from aegis_cluster.cli.doctor import local
    from aegis_cluster.node.diagnostics import node_diagnostics
    from aegis_cluster.node.local_cluster.discovery import runs_here

    runs = bool(runs_here(config.data))
    checks = asyncio.run(_of_own_shards(config, timeout)) if runs else []
    if not any(check.area == "disk" for check in checks):
        checks += check_diagnostics(
            node_diagnostics(config), -(-local.replicas_in(config.data) // config.shards)
        )
    checks += local.check_directory(config.data)
    return [*checks, *local.check_ports(config, runs=runs), *local.check_keys(config)]


async def _of_own_shards(config: NodeConfig, timeout: float) -> list[Check]:
    """Ask a running node, whose limits may differ from ours. Its operator's key is enough."""
    from aegis_cluster.cli.doctor.running import check_nodes
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.node.directory.identity import cluster_id_in
    from aegis_cluster.node.node_security import operator_links
    from aegis_cluster.wire.descriptions import NodeInfo

    try:
        keys = operator_links(config)
    except AegisError as error:
        return [Check("ports", "warning", "not_asked", str(error), "Run this as the node's user.")]
    cluster_id = cluster_id_in(config.data)
    cluster = ClusterClient([], keys=keys, insecure=keys is None, cluster_id=cluster_id)
    try:
        info = NodeInfo(NodeId(1), "", config.name, *config.address, config.shards, "")
        return (await check_nodes(cluster, [info], cluster.deadline(timeout)))[config.name]
    finally:
        await cluster.close()
