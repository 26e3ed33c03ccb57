"""The partitions that a node still lacks after a restart, from one status to the next."""

from __future__ import annotations

from typing import Any

from aegis_cluster.node.local_cluster.catching_up import CatchUpTracker

ALL = ("a", "b", "c")


def view(*in_sync: str, alive: tuple[str, ...] = ALL, replicas: tuple[str, ...] = ALL) -> Any:
    partition = {"partition": 0, "replicas": list(replicas), "in_sync": list(in_sync)}
    return {
        "nodes": [{"name": name, "alive": name in alive} for name in ALL],
        "topics": [{"name": "t", "partitions": [partition]}],
    }


def test_a_node_that_has_caught_up_once_may_fall_behind_for_a_moment() -> None:
    node = CatchUpTracker("a")
    assert node.missing(view("b", "c")) == ["t/0"]
    assert node.missing(view("a", "b")) == []
    assert node.missing(view("b", "c")) == []


def test_a_partition_without_a_replica_on_the_node_is_not_waited_for() -> None:
    assert CatchUpTracker("a").missing(view("b", "c", replicas=("b", "c"))) == []


def test_only_a_majority_that_is_known_to_be_stopped_ends_the_wait() -> None:
    assert CatchUpTracker("a", stopped=["b", "c"]).missing(view(alive=("a",))) == []
    assert CatchUpTracker("a").missing(view(alive=("a",))) == ["t/0"]
    assert CatchUpTracker("a").missing(view(alive=("a", "b"))) == ["t/0"]
