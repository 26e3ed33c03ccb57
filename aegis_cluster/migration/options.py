"""The options of an import and of its cutover."""

from __future__ import annotations

from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aegis_cluster.wire.descriptions import TopicSettings


@dataclass(frozen=True, slots=True)
class ImportOptions:
    """The selection of topics, and how they are copied.

    topics: names or patterns such as `orders.*`; none: all topics.
    skip_configs: configs of topics to leave out, because this cluster cannot honor them.
    compression: of the copies, in topics that name no `compression.type`.
    bytes_per_s: the largest rate of copying; None: no limit.
    accept_loss: go on if the source has deleted records that were not copied yet.
    schema_registry: its URL; None: read the source's topic `_schemas`, if it has one.
    acls, quotas: whether to copy those.
    """

    topics: tuple[str, ...] = ()
    skip_configs: tuple[str, ...] = ()
    compression: str = "none"
    bytes_per_s: int | None = None
    accept_loss: bool = False
    schema_registry: str | None = None
    acls: bool = False
    quotas: bool = False

    def compression_of(self, settings: TopicSettings) -> str:
        return self.compression if settings.compression == "none" else settings.compression

    def selects(self, topic: str) -> bool:
        return not self.topics or any(fnmatchcase(topic, pattern) for pattern in self.topics)
