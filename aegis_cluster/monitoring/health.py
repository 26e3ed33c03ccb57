"""The verdict about a cluster, which `aegis cluster status` and the dashboard both show.

It follows from a status in the shape of `aegis cluster status --json`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from aegis_cluster.basics.quantities import rough_size
from aegis_cluster.basics.text.stuck import stuck_reason
from aegis_cluster.basics.text.wall_clock import clock_problem
from aegis_cluster.monitoring import causes
from aegis_cluster.monitoring.explain import deaths
from aegis_cluster.monitoring.explain.findings import join_names, pluralize
from aegis_cluster.monitoring.model import ConsumerSummary
from aegis_cluster.monitoring.replication import is_behind, is_led_elsewhere, why_behind
from aegis_cluster.monitoring.states import old_work_in_words


def needing_attention(view: dict[str, Any], expected: Sequence[str] = ()) -> list[str]:
    """Return all that is wrong, the worst first. If there is nothing, all is well."""
    return [
        *problems(view, expected),
        *view.get("risks", ()),
        *_failed_backups(view),
        *_short_of_memory(view),
        *consumer_problems(view),
    ]


def _failed_backups(view: dict[str, Any]) -> Iterator[str]:
    if failed := view.get("failed_backups"):
        yield f"{pluralize(failed, 'backup')} failed, and none has finished since"


def problems(view: dict[str, Any], expected: Sequence[str] = ()) -> Iterator[str]:
    """Find the problems of the cluster, the worst first.

    expected: names of nodes that should be in it.
    """
    partitions = _partitions(view)
    known = {node["name"] for node in view["nodes"]}
    unstarted = view.get("unstarted", ())
    absent = [name for name in dict.fromkeys((*expected, *unstarted)) if name not in known]
    stuck = [node["name"] for node in view["nodes"] if is_stuck(node)]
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
    if lacks_controller(view):
        yield "there is no controller, so topics cannot be changed and new clients may wait"
    if leaderless:
        yield f"no leader for {join_names(leaderless, 3)}"
    if count := sum(partition["leader"] is None for partition in hidden):
        yield f"no leader for {pluralize(count, 'partition')} of topics that this user may not see"
    if view.get("unknown"):
        yield f"some partitions may be missing here, because {view['unknown']}"
    if behind:
        yield f"replicas out of sync in {pluralize(len(behind), 'partition')}{why_behind(behind)}"
    if any(details(view["nodes"])):
        yield "see below"


def _partitions(view: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """All partitions, by name."""
    return {
        f"{topic['name']}/{partition['partition']}": partition
        for topic in view["topics"]
        for partition in topic["partitions"]
    }


def _short_of_memory(view: dict[str, Any]) -> Iterator[str]:
    """Report recent kills. The processes run again, so this is none of the `problems`."""
    if names := [n["name"] for n in view["nodes"] if deaths.lacks_memory(n.get("deaths", ()))]:
        yield f"processes of {join_names(names)} were killed for lack of memory"


def is_stuck(node: dict[str, Any]) -> bool:
    return any(shard.get("stuck_ms") for shard in node["shards"])


def _out_of_reach(node: dict[str, Any], view: dict[str, Any]) -> str:
    name = node["name"]
    others = f"{join_names(node['reached_by'])} can"
    led = [p for p in _partitions(view).values() if is_led_elsewhere(p) and p["leader"] == name]
    if not led:
        return f"this machine cannot reach {name}, though {others}"
    count = pluralize(len(led), "partition")
    return f"{name} leads {count}, and this machine cannot reach it, though {others}"


def lacks_controller(view: dict[str, Any]) -> bool:
    return bool(view["nodes"]) and "metadata" in view and view["metadata"]["leader"] is None


def details(nodes: list[dict[str, Any]]) -> list[str]:
    """The nodes' reports about their clocks, disks and replicas, each sentence once."""
    found: list[tuple[str, str | None]] = []
    for node in nodes:
        if waiting := node.get("waiting"):
            found.append((node["name"], f"It {waiting.partition(' ')[2]}"))  # without its name
        if node["alive"]:
            found.append((node["name"], clock_problem(node.get("clock_ahead_ms"))))
            found.append((node["name"], _nearly_full(node)))
        for shard in node["shards"]:
            if stuck_ms := shard.get("stuck_ms"):
                found.append((node["name"], f"Shard {shard['shard']} {stuck_reason(stuck_ms)}"))
            for damage in shard.get("damaged", ()):
                found += [(node["name"], damage["why"]), (node["name"], damage.get("advice"))]
    return list(dict.fromkeys(f"{name}: {why}" for name, why in found if why))


def _is_full(node: dict[str, Any]) -> bool:
    failures = (damage for shard in node["shards"] for damage in shard.get("damaged", ()))
    return any(damage.get("about") == "disk" for damage in failures)


def _nearly_full(node: dict[str, Any]) -> str | None:
    disk = node.get("disk")
    if not disk or not disk["is_low"] or _is_full(node):
        return None
    return (
        f"The disk is nearly full: {rough_size(disk['free_bytes'])} of"
        f" {rough_size(disk['bytes'])} are free. Delete topics, shorten their retention, or make"
        " the disk larger."
    )


def consumers_in(view: dict[str, Any]) -> list[ConsumerSummary]:
    return msgspec.convert(view.get("consumers", []), list[ConsumerSummary])


def consumer_problems(view: dict[str, Any]) -> Iterator[str]:
    """Yield the consumers' problems, for the first line of the status."""
    if with_problems := [consumer for consumer in consumers_in(view) if consumer.needs_attention]:
        yield join_names(map(_problem, with_problems), 4)


def _problem(consumer: ConsumerSummary) -> str:
    what = (
        old_work_in_words(consumer.tasks) or given_up(consumer) or causes.state_in_words(consumer)
    )
    return f"{consumer.label} {what}"


def given_up(consumer: ConsumerSummary) -> str:
    """Describe a consumer's parked and dead tasks, if only they need attention."""
    is_well = consumer.state in ("running", "starting") or (
        consumer.cause == "no_process" and not consumer.lag
    )
    if not (consumer.tasks and is_well and (consumer.tasks.parked or consumer.tasks.dead)):
        return ""
    return f"has given up {pluralize(consumer.tasks.parked + (consumer.tasks.dead or 0), 'task')}"
