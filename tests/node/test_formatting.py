"""Nodes are formatted by their files: all initial members at once, or one that joins."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster.errors import ConfigError, NotReady
from aegis_cluster.node.directory.formatting import format_files
from aegis_cluster.node.local_cluster.node_files import (
    ClusterOptions,
    ensure_nodes,
    lock_node_files,
)

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    return [node.file for node in ensure_nodes(tmp_path, ClusterOptions(nodes=3))]


def test_the_initial_members_are_the_same_in_any_order_of_the_files(files: list[Path]) -> None:
    formatted = format_files(files[::-1], None)
    assert [config.name for config, _ in formatted] == ["node-1", "node-2", "node-3"]
    assert [identity.node for _, identity in formatted] == [1, 2, 3]
    assert all(len(identity.initial_members) == 3 for _, identity in formatted)
    assert format_files(files, None) == formatted


def test_formatting_needs_the_files_of_all_initial_members(files: list[Path]) -> None:
    with pytest.raises(ConfigError, match=r"no file for 127\.0\.0\.1:7300"):
        format_files(files[:2], None)
    assert not (files[0].parents[1] / "data").exists()


def test_a_node_joins_a_cluster_by_the_cluster_s_id(files: list[Path]) -> None:
    cluster, other = "c" * 32, "d" * 32
    ((config, identity),) = format_files(files[2:], cluster)
    assert config.name == "node-3"
    assert identity.cluster_id == cluster
    assert identity.initial_members == ()
    assert format_files(files[2:], cluster) == [(config, identity)]
    with pytest.raises(ConfigError, match=f"belongs to cluster {cluster}; it cannot join {other}"):
        format_files(files[2:], other)


def test_an_invalid_cluster_id_is_refused_and_formats_nothing(files: list[Path]) -> None:
    """A node with such an id would look for its cluster for ever."""
    with pytest.raises(ConfigError, match="'my-cluster' is not a cluster's id"):
        format_files(files[2:], "my-cluster")
    assert not (files[0].parents[1] / "data").exists()


def test_formatting_is_refused_while_another_command_is_at_work(files: list[Path]) -> None:
    with (
        lock_node_files(files[0].parent),
        pytest.raises(NotReady, match="another command is at work"),
    ):
        format_files(files, None)
    assert not (files[0].parents[1] / "data").exists()
    assert len(format_files(files, None)) == 3


def test_a_file_that_is_named_twice_counts_once(files: list[Path]) -> None:
    formatted = format_files([files[1], *files], None)
    assert [len(identity.initial_members) for _, identity in formatted] == [3, 3, 3]


def test_files_with_different_lists_of_peers_are_refused(files: list[Path]) -> None:
    text = files[1].read_text()
    files[1].write_text(
        text.replace('"127.0.0.1:7100", "127.0.0.1:7200"', '"127.0.0.1:7200", "127.0.0.1:7100"')
    )
    with pytest.raises(ConfigError, match=r"list different `node\.peers`"):
        format_files(files, None)
