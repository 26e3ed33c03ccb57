"""The leader epochs that Kafka clients see: a partition's term plus the base of its topic.

Clients remember the epoch by the topic's name, and ignore a leader with a lower one. A new log's
terms begin at 1, so each deletion raises the base for all topics that are created later.

The rule it protects: the epochs under one name do not go back when its topic is created again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.wire.descriptions import TopicInfo

UNSEEN_TERMS: Final = 1_000
"""The allowance for elections that the controller has not seen, having no replica of the log."""
BASE_MAX: Final = 2**30
"""The base begins again here, after a million generations of topics, to leave space for terms."""


def base_after(table: MetadataTable, deleted: TopicInfo, seen_term: int) -> int:
    """Return the base for new topics.

    seen_term: the highest known term of the deleted one.
    """
    # A forced recovery from a lost majority raises a log's term far beyond the allowance.
    recoveries = filter(None, (table.recoveries.get(each.log_id) for each in deleted.partitions))
    term = max([seen_term, *(recovery.term for recovery in recoveries)])
    base = max(table.epoch_base, deleted.epoch_base + term + UNSEEN_TERMS)
    return base if base < BASE_MAX else UNSEEN_TERMS
