"""Fits a node into its memory and its processors.

The idea: each process needs some memory whatever it does. Caches and buffers have the sizes in
`limits`, and if the rest of the memory does not hold these, all shrink by the same factor: the
*share*. Clients then wait sooner, and readers go to the disk sooner.
"""

from __future__ import annotations

from typing import Final

from aegis_cluster.limits import MIB, SHARDS_PER_NODE_MAX

# Measured at rest, and rounded up; see "Hardware requirements" in the manual.
NODE_BYTES: Final = 50 * MIB
"""The supervisor, and the process that tracks the cluster's nodes and leases."""
SHARD_BYTES: Final = 40 * MIB
GATEWAY_BYTES: Final = 40 * MIB

SHARD_BUFFERS_BYTES: Final = 1_024 * MIB
"""The caches and buffers of a shard at their full size, with the copies that using them takes."""
GATEWAY_BUFFERS_BYTES: Final = 256 * MIB
SHARE_MIN: Final = 1 / 32
WORKING_BYTES: Final = 48 * MIB
"""The memory that a shard needs for the requests at hand, however small its buffers are."""
AUTO_SHARD_BYTES: Final = 512 * MIB
"""With less memory for each, further shards cost more than they bring."""


def _resting_bytes(shards: int, gateways: int) -> int:
    return NODE_BYTES + shards * SHARD_BYTES + gateways * GATEWAY_BYTES


def least_bytes(shards: int, gateways: int) -> int:
    """The memory below which a node under load is likely to be killed."""
    return _resting_bytes(shards, gateways) + shards * WORKING_BYTES


def share_of(memory_bytes: int | None, shards: int, gateways: int) -> float:
    """The factor for all caches and buffers, up to 1.

    memory_bytes: None: there is no limit.
    """
    if memory_bytes is None:
        return 1.0
    wanted = shards * SHARD_BUFFERS_BYTES + gateways * GATEWAY_BUFFERS_BYTES
    return min(1.0, max(SHARE_MIN, (memory_bytes - _resting_bytes(shards, gateways)) / wanted))


def shards_for(cores: float, memory_bytes: int | None) -> int:
    """A shard for each whole processor, as far as the memory goes."""
    fitting = SHARDS_PER_NODE_MAX if memory_bytes is None else memory_bytes // AUTO_SHARD_BYTES
    return max(1, min(int(cores), fitting, SHARDS_PER_NODE_MAX))
