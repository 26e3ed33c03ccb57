"""`aegis kafka up | down | status`: a broker for Kafka clients, in this directory."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from aegis_cluster import limits
from aegis_cluster.basics.project import (
    has_node_files,
    project_directory,
)
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import Output, prints_result, timeout_option
from aegis_cluster.cli.migration import commands as migration
from aegis_cluster.cli.nodes.cluster_commands import (
    bring_up,
    directory_to_start,
    http_lines,
    http_options,
    http_urls,
    interruptible,
    local_cluster,
    remote_storage_option,
)
from aegis_cluster.cli.nodes.from_directory import from_option
from aegis_cluster.errors import ConfigError
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.node.directory.run_file import running_process
from aegis_cluster.node.local_cluster.kafka_probe import serves
from aegis_cluster.node.local_cluster.node_files import (
    ClusterOptions,
    LocalNode,
    load_nodes,
)

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.config import HostPort

_ANSWER_S: Final = 1.0


@click.group(commands=migration.COMMANDS)
def kafka() -> None:
    """Run a broker for Kafka clients, or migrate from Kafka."""


@kafka.command()
@click.option(
    "--nodes",
    type=click.IntRange(1, limits.NODES_LOCAL_MAX),
    help="The number of brokers; 3 survive the loss of one.  [default: as in ./nodes, or 1]",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65_535),
    help="The port of the first broker; others have the next ones.  [default: as in ./nodes, or"
    " 9092]",
)
@click.option(
    "--create-topics/--no-create-topics",
    default=None,
    help="Whether a topic is created when a client names it.  [default: as in ./nodes, or yes]",
)
@click.option(
    "--partitions",
    type=click.IntRange(1, limits.TOPIC_PARTITIONS_MAX),
    help="The partitions of a topic that a client creates without giving a number.  [default: as"
    f" in ./nodes, or {limits.KAFKA_PARTITIONS_DEFAULT}]",
)
@from_option
@http_options
@click.option("--ui", is_flag=True, help="Like --http, with the dashboard and all messages.")
@remote_storage_option
@timeout_option("60s")
@prints_result
def up(
    *,
    nodes: int | None,
    port: int | None,
    create_topics: bool | None,
    partitions: int | None,
    source: Path | None,
    http: bool,
    http_port: int | None,
    ui: bool,
    remote_storage: str | None,
    timeout_ms: int,
) -> Output:
    """Start the brokers of this directory, and return when Kafka clients can use them.

    In an empty directory, ./nodes is created first. Messages are kept in ./data. The nodes of
    `aegis cluster up` become brokers. Running nodes whose settings change are restarted one after
    the other.

    \b
    Examples:
      aegis kafka up
      aegis kafka up --nodes 3 --http
      aegis kafka up --no-create-topics --partitions 12
      aegis kafka up --port 9192     (a second broker, in another directory)
    """
    wanted = ClusterOptions(
        nodes, kafka=True, kafka_port=port, http=http or ui, http_port=http_port
    )
    wanted = wanted._replace(kafka_create_topics=create_topics, kafka_partitions=partitions)
    wanted = wanted._replace(http_ui=ui or None, source=source, remote_storage=remote_storage)
    ran_before = _all_run(directory_to_start(wanted))
    running = bring_up(wanted, timeout_ms)
    addresses = ",".join(map(str, _served_at(running)))
    already = " already" if ran_before else ""
    lines = [f"{pluralize(len(running), 'broker', 'run')}{already}: bootstrap.servers={addresses}"]
    lines += http_lines(running)
    lines.append(f"Try it: kcat -b {_served_at(running)[0]} -L")
    return {"bootstrap": addresses, "started": not ran_before, "http": http_urls(running)}, lines


@kafka.command()
@prints_result
def down() -> Output:
    """Stop the brokers of this directory. Their messages stay.

    \b
    Example:
      aegis kafka down
    """
    _check_nodes_exist()
    with interruptible():
        names = [node.name for node in local_cluster().down()]
    return {"stopped": names}, f"{pluralize(len(names), 'broker')} stopped"


@kafka.command()
@prints_result
def status() -> Output:
    """Say which brokers of this directory answer; if one does not, the exit code is 1.

    `aegis cluster status` shows their topics and replicas.

    \b
    Example:
      aegis kafka status
    """
    _check_nodes_exist()
    answers = {
        str(node.config.kafka_reached_at): serves(node.config, 1, _ANSWER_S)
        for node in load_nodes(project_directory())
        if node.config.kafka is not None
    }
    silent = [address for address, does in answers.items() if not does]
    if silent or not answers:
        raise CommandFailed(
            f"No broker answers at {', '.join(silent)}; `aegis kafka up` starts them."
            if silent
            else "The nodes of this directory do not serve Kafka clients; `aegis kafka up`"
            " makes them brokers."
        )
    text = [f"{address} answers" for address in answers]
    return {"brokers": list(answers)}, text


def _check_nodes_exist() -> None:
    if not has_node_files(project_directory()):
        raise ConfigError(
            f"{project_directory()} has no brokers. Go to the directory in which `aegis kafka up`"
            " has started them."
        )


def _served_at(nodes: list[LocalNode]) -> list[HostPort]:
    addresses = [node.config.kafka_reached_at for node in nodes]
    return [address for address in addresses if address is not None]


def _all_run(directory: Path) -> bool:
    """Whether every node of this directory runs as a broker."""
    try:
        nodes = load_nodes(directory)
    except ConfigError:
        return False
    return all(node.config.kafka and running_process(node.config.data) for node in nodes)
