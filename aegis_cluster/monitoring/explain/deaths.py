"""Messages about the processes of a node that have died; `node.deaths` describes the records."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from aegis_cluster.basics.quantities import rough_duration

ATTENTION_MS: Final = 3_600_000
MORE_MEMORY: Final = "Give the node more memory, or lower `memory` or `shards`."


def lacks_memory(deaths: Sequence[Mapping[str, Any]]) -> bool:
    """Whether a process was killed for memory within the last hour."""
    return any(death["for_memory"] and death["ago_ms"] < ATTENTION_MS for death in deaths)


def sentences(deaths: Sequence[Mapping[str, Any]]) -> list[str]:
    """A sentence for each process and reason."""
    ages: dict[str, list[int]] = {}
    for death in deaths:
        ages.setdefault(f"{death['process']} {death['why']}", []).append(death["ago_ms"])
    sentences = []
    for what, ago_ms in ages.items():
        times = f" {len(ago_ms)} times, last" if len(ago_ms) > 1 else ""
        sentences.append(f"{what[0].upper()}{what[1:]},{times} {rough_duration(min(ago_ms))} ago.")
    return sentences
