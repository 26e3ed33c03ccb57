"""Prints the status of the cluster for people: a verdict, and the tables that explain it."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.cli.consumers.consumer_commands import show_consumers
from aegis_cluster.cli.output.tables import AlertCell, show, size
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.cli.topics.topic_report import note_hidden, show_partitions, show_topics
from aegis_cluster.ids import INTERNAL_TOPICS, METADATA_TOPIC
from aegis_cluster.monitoring.explain import deaths
from aegis_cluster.monitoring.explain.findings import join_names, pluralize
from aegis_cluster.monitoring.explain.gather import metadata_topic
from aegis_cluster.monitoring.health import details, is_stuck, lacks_controller, needing_attention
from aegis_cluster.monitoring.replication import holders, is_led_elsewhere, problem_of


def print_status(
    view: dict[str, Any], expected: Sequence[str], *, with_internal: bool, partitions: bool
) -> None:
    """Print a `status`.

    expected: names of nodes that should be in it.
    with_internal: also the internal topics that are well.
    partitions: a row for each.
    """
    topics = [t for t in view["topics"] if with_internal or problem_of(t) or not t["internal"]]
    failures = "; ".join(needing_attention(view, expected))
    say(f"Needs attention: {failures}." if failures else f"All is well: {_whole(view, topics)}.")
    say(*details(view["nodes"]), colour="red")
    say(*_deaths(view["nodes"]), colour="yellow")
    if not view["nodes"]:
        return
    say(*_network_partition_caveat(view["nodes"]))
    say(_controller(view))
    if "metadata" in view:
        say(_own_logs(view))
    say(*_states(view["nodes"]))
    if backup := view.get("last_backup"):
        say(f"The last backup was taken {rough_duration(1_000 * backup['age_seconds'])} ago.")
    way_back = view.get("release", {}).get("way_back")
    if way_back:
        say(f"Nodes may go back to release {way_back} until `aegis cluster finalize`.")
    say("")
    _show_nodes(view["nodes"])
    _show_leases(view.get("view", {}))
    shown = [t for t in metadata_topic(view) if with_internal or problem_of(t)] + topics
    if shown:
        say("")
        if partitions:
            show_partitions(shown)
        else:
            show_topics(shown)
    note_hidden(len(view["topics"]) - len(topics))
    if hidden := len(view.get("hidden", ())):
        note(f"The first line also covers {pluralize(hidden, 'partition')} that ACLs hide.")
    show_consumers(view)


def _deaths(nodes: list[dict[str, Any]]) -> Iterator[str]:
    for node in nodes:
        if node_deaths := node.get("deaths"):
            advice = [deaths.MORE_MEMORY] if deaths.lacks_memory(node_deaths) else []
            yield " ".join([f"{node['name']}:", *deaths.sentences(node_deaths), *advice])


def _network_partition_caveat(nodes: list[dict[str, Any]]) -> Iterator[str]:
    """Say so if the nodes that nobody here reaches could serve without the others."""
    lost = [
        node["name"]
        for node in nodes
        if not _answers(node) and not node.get("waiting") and not node.get("reached_by")
    ]
    if 2 * len(lost) > len(nodes):
        yield (
            f"This is the view from this machine. If {join_names(lost)} run behind a network cut,"
            " or with other keys than this command, they may have leaders and serve other clients."
        )


def _answers(node: dict[str, Any]) -> bool:
    return node["alive"] or any(shard.get("alive") for shard in node["shards"])


def _states(nodes: list[dict[str, Any]]) -> Iterator[str]:
    for node in nodes:
        name = node["name"]
        state = node.get("state", "active")
        if state == "draining":
            yield f"{name} is drained until `aegis node undrain {name}`."
        elif state != "active":
            yield f"{name} is {state}; `aegis cluster moves` shows how far."


def _controller(view: dict[str, Any]) -> str:
    name = view.get("controller")
    is_alive = any(node["name"] == name and node["alive"] for node in view["nodes"])
    if "metadata" in view and is_led_elsewhere(view["metadata"]):
        return f"The controller is {name}, which this machine cannot reach."
    if name is not None and not is_alive:
        return f"The last controller was {name}, which does not answer."
    if name is None or lacks_controller(view):
        return "There is no controller now."
    return f"The controller is {name}."


def _own_logs(view: dict[str, Any]) -> str:
    """Say where the cluster's own state is, and how many more nodes may fail."""
    metadata_status = view["metadata"]
    voters = metadata_status["replicas"]
    alive = {node["name"] for node in view["nodes"] if node["alive"]}
    where = f"{METADATA_TOPIC} is on {join_names(voters, 7)}"
    if set(metadata_status["wanted"]) != set(voters):
        where += f" (soon on {join_names(metadata_status['wanted'], 7)})"
    if metadata_status["leader"] is None:
        needed = len(voters) // 2 + 1
        have = len(alive.intersection(voters))
        return f"{where}; a controller needs {needed} of them, and has {have}."
    logs = [
        metadata_status,
        *(p for t in view["topics"] if t["name"] in INTERNAL_TOPICS for p in t["partitions"]),
    ]
    spare = min(len(holders(log)) - len(log["replicas"]) // 2 - 1 for log in logs)
    tolerated = pluralize(spare, "node") if spare > 0 else "no node"
    return f"{where}; the cluster's own state bears the loss of {tolerated}."


def _whole(view: dict[str, Any], shown: list[dict[str, Any]]) -> str:
    serving = pluralize(len(view["nodes"]), "node", "serve")
    count = sum(len(topic["partitions"]) for topic in shown)
    return f"{serving}, {pluralize(count, 'partition')} in sync" if count else serving


def _show_nodes(nodes: list[dict[str, Any]]) -> None:
    rows = []
    for node in nodes:
        loads = [shard["load"] for shard in node["shards"] if shard.get("load")]
        free = node.get("load", {}).get(
            "disk_free_bytes", (node.get("disk") or {}).get("free_bytes")
        )
        address = node["endpoint"].removeprefix("tcp://")
        row = node["name"], address, node.get("version") or None, len(node["shards"])
        figures = (
            _age(node.get("since_ms"), node.get("clock_ahead_ms") or 0),
            f"{sum(each['cpu_percent'] for each in loads):.0f} %" if loads else "-",
            size(sum(each["memory_bytes"] for each in loads) if loads else None),
            size(free),
        )
        why = "out of reach" if node.get("reached_by") else "no answer"
        why = "stuck" if is_stuck(node) else why
        why = "waiting" if node.get("waiting") else why
        rows.append((*row, *figures) if node["alive"] else (*row, AlertCell(why)))
    show(("node", "address", "version", "shards", "up for", "cpu", "memory", "disk free"), rows)


def _show_leases(view: dict[str, Any]) -> None:
    if view.get("state") == "down":
        say(f"Load figures and leases are not available now: {view['why']}", colour="yellow")
    if view.get("leases"):
        say("")
        rows = [
            (lease["name"], lease["holder"], lease["token"], f"{lease['ends_in_s']:.0f} s")
            for lease in view["leases"]
        ]
        show(("lease", "holder", "token", "ends in"), rows)


def _age(since_ms: int | None, clock_ahead_ms: int) -> str:
    if since_ms is None:
        return "-"
    return rough_duration(max(0, round(time.time() * 1000) - since_ms + clock_ahead_ms))
