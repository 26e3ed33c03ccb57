"""Collects the schema IDs that records name, so that a cutover can prove that each resolves.

Such a key or value begins with a zero byte and its ID. Other binary data may begin alike.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.schemas.decoder import PREFIX_BYTES, id_in

if TYPE_CHECKING:
    from aegis_cluster.migration.source import SourceRecord
    from aegis_cluster.schemas.registry import Registry

IDS_MAX: Final = 1_000
"""With more different ones, they are a part of plain numbers."""
CHANCE: Final = 1 / 1_000
"""Random bytes begin with two zeros less often."""
_PARTS: Final = {"key": 2, "value": 3}


class NamedSchemas:
    """By topic, the IDs in its keys and in its values."""

    def __init__(self) -> None:
        self._ids: defaultdict[tuple[str, str], Counter[int]] = defaultdict(Counter)
        self._records: Counter[str] = Counter()

    def add(self, topic: str, records: Sequence[SourceRecord]) -> None:
        self._records[topic] += len(records)
        for part, field in _PARTS.items():
            if len(ids := self._ids[topic, part]) <= IDS_MAX:
                found: Iterator[bytes] = (record[field] for record in records)  # type: ignore[misc]
                ids.update(
                    id_in(data)
                    for data in found
                    if data and data[:2] == b"\0\0" and len(data) >= PREFIX_BYTES
                )

    def unknown(self, registry: Registry | None) -> Iterator[tuple[str, str, list[int]]]:
        """Yield each topic and part with the IDs that a registry has never had."""
        for (topic, part), ids in sorted(self._ids.items()):
            if 0 not in ids and len(ids) <= IDS_MAX and ids.total() > CHANCE * self._records[topic]:
                lacking = [it for it in sorted(ids) if not (registry and registry.has_had(it))]
                if lacking:
                    yield topic, part, lacking

    def unresolved(self, registry: Registry | None) -> list[str]:
        """Return a sentence for each of those."""
        return [
            f"The {part}s of {topic} name the schema ID {ids[0]}, which"
            f" {'the registry lacks' if registry else 'is in no registry that the login sees'}."
            " Give --schema-registry with the registry's URL or topic. If they only look so, add"
            " --skip-check schemas."
            for topic, part, ids in self.unknown(registry)
        ]
