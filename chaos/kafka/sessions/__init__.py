"""The kinds of sessions. Each draws its steps from the seed of its pair."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from chaos.kafka.sessions import (
    classic_groups,
    configs,
    consumer_groups,
    old_topics,
    records,
    share_groups,
    transactions,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from chaos.kafka.pair import Pair

SESSIONS: Final[dict[str, Callable[[Pair], None]]] = {
    "records": records.play,
    "transactions": transactions.play,
    "classic-groups": classic_groups.play,
    "consumer-groups": consumer_groups.play,
    "share-groups": share_groups.play,
    "configs": configs.play,
    "compaction": old_topics.compaction,
    "retention": old_topics.retention,
}
