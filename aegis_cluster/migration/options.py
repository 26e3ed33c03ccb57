"""The options of an import and of its cutover."""

from __future__ import annotations

from dataclasses import dataclass
from fnmatch import fnmatchcase


@dataclass(frozen=True, slots=True)
class ImportOptions:
    """The selection of topics, and how they are copied.

    topics: names or patterns such as `orders.*`; none: all topics.
    skip_configs: configs of topics to leave out, because this cluster cannot honor them.
    compression: of the copies, in topics that name no `compression.type`; None: as in the source.
    bytes_per_s: the largest rate of copying; None: no limit.
    accept_loss: go on if the source has deleted records that were not copied yet.
    schema_registry: its URL or its topic; None: the source's topic `_schemas`, if it has one.
    skip_checks: `groups`: go on although the login may not see all groups. `schemas`: go on
        although records seem to name schemas that are not found.
    replace_offsets: overwrite the offsets that a group has here in the selected topics.
    late_records: `copy` or `drop` the records that the source has got after a cutover.
    acls, quotas: whether to copy those.
    """

    topics: tuple[str, ...] = ()
    skip_configs: tuple[str, ...] = ()
    compression: str | None = None
    bytes_per_s: int | None = None
    accept_loss: bool = False
    schema_registry: str | None = None
    skip_checks: tuple[str, ...] = ()
    replace_offsets: bool = False
    acls: bool = False
    quotas: bool = False
    late_records: str | None = None

    @property
    def needs_all_groups(self) -> bool:
        return "groups" not in self.skip_checks

    def selects(self, topic: str) -> bool:
        return not self.topics or any(fnmatchcase(topic, pattern) for pattern in self.topics)
