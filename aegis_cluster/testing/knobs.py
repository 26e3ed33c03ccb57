"""Replaces constants of the product during a simulation, so that short runs reach its limits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker import machine_clock
from aegis_cluster.broker.events import backing, disk_dict, maintenance, table
from aegis_cluster.broker.groups import table as group_table
from aegis_cluster.broker.maintenance import compaction, scavenging
from aegis_cluster.broker.replica import (
    last_snapshot,
    producer_archive,
    producer_memory,
    producers,
    replicas,
)
from aegis_cluster.broker.subscriptions import table as subscription_table
from aegis_cluster.broker.transactions import table as transaction_table
from aegis_cluster.cluster import controller, metadata_table
from aegis_cluster.storage.files import runs

if TYPE_CHECKING:
    from types import ModuleType

    from aegis_cluster.testing.plan import Plan


SCAVENGING_MS: Final = 200
"""How often runs with streams of events check whether scavenging, the removal of deleted events, is
due. It is short, so that many passes meet a fault.
"""
EVENT_SEGMENT_BYTES: Final = 2 * 1024
"""The segment size of logs of events, so small that most segments are closed."""
SLICES: Final = (
    (producers, "SLICE_PRODUCERS"),
    (producers, "SLICE_ABORTED"),
    (table, "SLICE_ROWS"),
    (group_table, "SLICE_GROUPS"),
    (group_table, "SLICE_POSITIONS"),
    (subscription_table, "SLICE_ROWS"),
    (transaction_table, "SLICE_ROWS"),
    (metadata_table, "SLICE_ENTRIES"),
)
"""The constants that limit the size of one slice (chunk) of a state's snapshot, for each kind of
state.
"""
TINY_CACHE: Final = (
    (backing, "CACHE_ROWS", 0),
    (backing, "SHARE_ROWS_MIN", 4),
    (disk_dict, "MERGE_STEP_ROWS", 4),
    (maintenance, "SNAPSHOT_ROWS", 16),
    (runs, "BLOCK_ROWS", 2),
)
"""The constants with which a few streams are written to sorted files (runs), merged, and read from
there.
"""
INTERNAL_PARTITIONS: Final = 2
"""The number of partitions of each internal topic: few, but more than one."""


def knobs(plan: Plan) -> list[tuple[ModuleType, str, object]]:
    """The constants of the product that the plan replaces, as `patched` takes them.

    They are not `Final`, since compiled modules do not look up the value of a `Final` name.
    """
    wanted: list[tuple[ModuleType, str, object]] = [
        (machine_clock, "DOUBT_TIMEOUT_MS", plan.wall_patience_ms),
        (last_snapshot, "SNAPSHOT_FRAMES", plan.snapshot_frames),
        (controller, "INTERNAL_PARTITIONS", INTERNAL_PARTITIONS),
        (replicas, "new_config", lambda **chosen: replace(plan.raft, **chosen)),
    ]
    if plan.events:
        wanted += [
            (compaction, "EVERY_MS", SCAVENGING_MS),
            (scavenging, "SEGMENT_BYTES", EVENT_SEGMENT_BYTES),
        ]
    if plan.producers_known:
        wanted += [(producers, "PRODUCERS_MAX", plan.producers_known)]
    if plan.slice_rows or plan.producers_known:
        wanted += [
            (producer_archive, "PAGE_PRODUCERS", 3),
            (producer_memory, "IDLE_MS", 100),
            (producer_memory, "CAPACITY", 4),
        ]
    if plan.slice_rows:
        wanted += [(module, name, plan.slice_rows) for module, name in SLICES]
        wanted += TINY_CACHE
    return wanted


@contextmanager
def patched(wanted: Sequence[tuple[Any, str, object]]) -> Iterator[None]:
    """Replace attributes within the block.

    wanted: (module, name, value) of each.
    """
    before = [getattr(module, name) for module, name, _ in wanted]
    for module, name, value in wanted:
        setattr(module, name, value)
    try:
        yield
    finally:
        for (module, name, _), value in zip(wanted, before, strict=True):
            setattr(module, name, value)
