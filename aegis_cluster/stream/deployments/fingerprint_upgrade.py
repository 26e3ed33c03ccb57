"""Replaces the fingerprints that releases up to 0.7 have stored, where the code is still the same.

The others stay, equal no present one, and so count as edits.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations, islice
from typing import TYPE_CHECKING, Final

from msgspec import structs

from aegis_cluster.basics.fingerprints import legacy, upgrades
from aegis_cluster.basics.fingerprints.walker import FingerprintScope
from aegis_cluster.stream.aggregates import Aggregator
from aegis_cluster.stream.deployments.functions import StreamFingerprints, table_functions
from aegis_cluster.stream.tables.specs import is_derived
from aegis_cluster.stream.topology import changes_keys

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.topology import Node, Topology

_VARIANTS_MAX: Final = 64


class _Fingerprints07(StreamFingerprints):
    """with_equal_numbers: the `key_by` steps that have had that option."""

    def __init__(self, topology: Topology, with_equal_numbers: tuple[Node, ...]) -> None:
        self._with_equal_numbers = with_equal_numbers
        super().__init__(topology)

    def digest(self, *values: object) -> str:
        return upgrades.fingerprint_07(values, FingerprintScope.APPLICATION, (Aggregator,))

    def merged(self, node: Node, inputs: list[str]) -> str:
        distinct = sorted({*inputs})
        return distinct[0] if len(distinct) == 1 else self.digest(*distinct)

    def settings(self, node: Node, output: int) -> tuple[object, ...] | None:
        found = super().settings(node, output)
        return (3, *found[1:]) if found and node in self._with_equal_numbers else found


def with_present_fingerprints(stored: Deployment, topology: Topology) -> Deployment:
    if stored.exemptions is not None or not (stored.steps or stored.written):
        return stored
    present = dict(_pairs(topology))

    def renewed(fingerprints: dict[str, str]) -> dict[str, str]:
        return {name: present.get(old, old) for name, old in fingerprints.items()}

    steps = tuple(
        structs.replace(
            step,
            digest=present.get(step.digest, step.digest),
            functions=renewed(step.functions),
            converter=present.get(step.converter, step.converter),
        )
        for step in stored.steps
    )
    return structs.replace(
        stored,
        steps=steps,
        repartitioned=renewed(stored.repartitioned),
        written=renewed(stored.written),
    )


def _pairs(topology: Topology) -> Iterator[tuple[str, str]]:
    """Yield each earlier fingerprint of a topology's code with the present one."""
    now = StreamFingerprints(topology)
    keyed = [*filter(changes_keys, topology.nodes)]
    subsets = (some for count in range(len(keyed)) for some in combinations(keyed, count))
    present = now.all()
    for variant in (*islice(subsets, _VARIANTS_MAX), tuple(keyed)):
        yield from zip(_Fingerprints07(topology, variant).all(), present, strict=True)
    for node in topology.nodes:
        if is_derived(node.spec):
            functions = table_functions(node.spec)
            yield legacy.table_digest(functions, Aggregator), now.digest(*functions)
