"""Prints the status of the cluster for people: a verdict, and the tables that explain it."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any

from aegis_cluster.basics.text.stuck import stuck_reason
from aegis_cluster.basics.text.wall_clock import clock_problem
from aegis_cluster.cli.consumers.consumer_commands import consumer_problems, show_consumers
from aegis_cluster.cli.nodes.from_directory import REPLICAS
from aegis_cluster.cli.output.tables import AlertCell, show, size
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.cli.topics.topic_report import (
    holders,
    is_behind,
    is_led_elsewhere,
    note_hidden,
    problem_of,
    show_partitions,
    show_topics,
    why_behind,
)
from aegis_cluster.ids import INTERNAL_TOPICS, METADATA_TOPIC
from aegis_cluster.monitoring.explain import deaths
from aegis_cluster.monitoring.explain.findings import join_names, pluralize, seconds
from aegis_cluster.monitoring.explain.gather import metadata_topic


def print_status(
    view: dict[str, Any], expected: Sequence[str], *, with_internal: bool, partitions: bool
) -> None:
    """Print a `status`.

    expected: names of nodes that should be in it.
    with_internal: also the internal topics that are well.
    partitions: a row for each.
    """
    topics = [t for t in view["topics"] if with_internal or problem_of(t) or not t["internal"]]
    of_cluster = (*problems(view, expected), *_reduced(view), *_short_of_memory(view))
    failures = "; ".join([*of_cluster, *consumer_problems(view)])
    say(f"Needs attention: {failures}." if failures else f"All is well: {_whole(view, topics)}.")
    say(*_details(view["nodes"]), colour="red")
    say(*_deaths(view["nodes"]), colour="yellow")
    if not view["nodes"]:
        return
    say(*_network_partition_caveat(view["nodes"]))
    say(_controller(view))
    if "metadata" in view:
        say(_own_logs(view))
    say(*_states(view["nodes"]))
    say(*_few_replicas(view), colour="yellow")
    if backup := view.get("last_backup"):
        say(f"The last backup was taken {seconds(1_000 * backup['age_seconds'])} ago.")
    if failed := view.get("failed_backups"):
        say(f"{pluralize(failed, 'backup')} failed, and none has finished since.", colour="yellow")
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


def _reduced(view: dict[str, Any]) -> Iterator[str]:
    """Report replicas that a recovery has given up. No wait would end this, unlike `problems`."""
    if count := view.get("reduced_topics"):
        yield (
            f"a recovery or restore has left {pluralize(count, 'topic')} with fewer replicas"
            " (run `aegis node add`, or accept it with `aegis topic alter NAME"
            " --replication-factor N`)"
        )


def _few_replicas(view: dict[str, Any]) -> Iterator[str]:
    """Report topics that cannot survive the loss of a node, although there are enough nodes."""
    names = [
        topic["name"]
        for topic in view["topics"]
        if not topic["internal"] and any(len(p["replicas"]) < REPLICAS for p in topic["partitions"])
    ]
    if names and len(view["nodes"]) >= REPLICAS:
        yield (
            f"With fewer than {REPLICAS} replicas, {join_names(names)} cannot survive the loss of a"
            " node. `aegis cluster replicate` adds replicas."
        )


def _short_of_memory(view: dict[str, Any]) -> Iterator[str]:
    """Report recent kills. The processes run again, so this is none of the `problems`."""
    if names := [n["name"] for n in view["nodes"] if deaths.lacks_memory(n.get("deaths", ()))]:
        yield f"processes of {join_names(names)} were killed for lack of memory"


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


def _is_stuck(node: dict[str, Any]) -> bool:
    return any(shard.get("stuck_ms") for shard in node["shards"])


def _out_of_reach(node: dict[str, Any], view: dict[str, Any]) -> str:
    name = node["name"]
    others = f"{join_names(node['reached_by'])} can"
    led = [p for p in _partitions(view).values() if is_led_elsewhere(p) and p["leader"] == name]
    if not led:
        return f"this machine cannot reach {name}, though {others}"
    count = pluralize(len(led), "partition")
    return f"{name} leads {count}, and this machine cannot reach it, though {others}"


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
    if name is None or _lacks_controller(view):
        return "There is no controller now."
    return f"The controller is {name}."


def _lacks_controller(view: dict[str, Any]) -> bool:
    return bool(view["nodes"]) and "metadata" in view and view["metadata"]["leader"] is None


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


def _partitions(view: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """All partitions, by name."""
    return {
        f"{topic['name']}/{partition['partition']}": partition
        for topic in view["topics"]
        for partition in topic["partitions"]
    }


def problems(view: dict[str, Any], expected: Sequence[str] = ()) -> Iterator[str]:
    """Find the problems of the cluster, the worst first.

    expected: see `print_status`.
    """
    partitions = _partitions(view)
    known = {node["name"] for node in view["nodes"]}
    unstarted = view.get("unstarted", ())
    absent = [name for name in dict.fromkeys((*expected, *unstarted)) if name not in known]
    stuck = [node["name"] for node in view["nodes"] if _is_stuck(node)]
    waiting = [node["name"] for node in view["nodes"] if node.get("waiting")]
    others = [
        node for node in view["nodes"] if not node["alive"] and node["name"] not in stuck + waiting
    ]
    silent = [node["name"] for node in others if not node.get("reached_by")]
    leaderless = [name for name, partition in partitions.items() if partition["leader"] is None]
    hidden = view.get("hidden", ())
    behind = list(filter(is_behind, (*partitions.values(), *hidden)))
    if silent:
        yield f"{join_names(silent)} {'does' if len(silent) == 1 else 'do'} not answer"
    if waiting:
        yield f"{join_names(waiting)} {'waits' if len(waiting) == 1 else 'wait'} with an empty disk"
    if stuck:
        yield f"{join_names(stuck)} {'has' if len(stuck) == 1 else 'have'} a stuck shard"
    if full := [node["name"] for node in view["nodes"] if _is_full(node)]:
        yield (
            f"{join_names(full)} {'takes' if len(full) == 1 else 'take'} no messages, for a full"
            " disk"
        )
    yield from (_out_of_reach(node, view) for node in others if node.get("reached_by"))
    if absent:
        yield (
            f"{join_names(absent)} {'has' if len(absent) == 1 else 'have'} not joined the cluster"
            " yet"
        )
    elif not known:
        yield "no node has joined the cluster yet"
    if _lacks_controller(view):
        yield "there is no controller, so topics cannot be changed and new clients may wait"
    if leaderless:
        yield f"no leader for {join_names(leaderless, 3)}"
    if count := sum(partition["leader"] is None for partition in hidden):
        yield f"no leader for {pluralize(count, 'partition')} of topics that this user may not see"
    if view.get("unknown"):
        yield f"some partitions may be missing here, because {view['unknown']}"
    if behind:
        yield f"replicas out of sync in {pluralize(len(behind), 'partition')}{why_behind(behind)}"
    if any(_details(view["nodes"])):
        yield "see below"


def _whole(view: dict[str, Any], shown: list[dict[str, Any]]) -> str:
    serving = pluralize(len(view["nodes"]), "node", "serve")
    count = sum(len(topic["partitions"]) for topic in shown)
    return f"{serving}, {pluralize(count, 'partition')} in sync" if count else serving


def _details(nodes: list[dict[str, Any]]) -> list[str]:
    """The nodes' reports about their clocks, disks and replicas, each sentence once."""
    details: list[tuple[str, str | None]] = []
    for node in nodes:
        if waiting := node.get("waiting"):
            details.append((node["name"], f"It {waiting.partition(' ')[2]}"))  # without its name
        if node["alive"]:
            details.append((node["name"], clock_problem(node.get("clock_ahead_ms"))))
            details.append((node["name"], _nearly_full(node)))
        for shard in node["shards"]:
            if stuck_ms := shard.get("stuck_ms"):
                details.append((node["name"], f"Shard {shard['shard']} {stuck_reason(stuck_ms)}"))
            for damage in shard.get("damaged", ()):
                details += [(node["name"], damage["why"]), (node["name"], damage.get("advice"))]
    return list(dict.fromkeys(f"{name}: {why}" for name, why in details if why))


def _is_full(node: dict[str, Any]) -> bool:
    failures = (damage for shard in node["shards"] for damage in shard.get("damaged", ()))
    return any(damage.get("about") == "disk" for damage in failures)


def _nearly_full(node: dict[str, Any]) -> str | None:
    disk = node.get("disk")
    if not disk or not disk["is_low"] or _is_full(node):
        return None
    return (
        f"The disk is nearly full: {size(disk['free_bytes'])} of {size(disk['bytes'])} are free."
        " Delete topics, shorten their retention, or make the disk larger."
    )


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
        why = "stuck" if _is_stuck(node) else why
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
    return seconds(max(0, round(time.time() * 1000) - since_ms + clock_ahead_ms))
