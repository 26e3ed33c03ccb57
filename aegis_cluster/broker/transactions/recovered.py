"""Decides which transactions a recovery from a lost majority has made outdated.

An open transaction may have lost records, so it is aborted. If the coordinator's own log is
shortened, the partitions may know later epochs than it does, and an old producer may have been
replaced without its knowing. So its producers are fenced, and their successors get new ids.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.wire.messages.transactions import KnownOutcome, Phase

if TYPE_CHECKING:
    from aegis_cluster.broker.transactions.table import Transaction
    from aegis_cluster.cluster.metadata import Recovery
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.transactions import AskOutcomes

ABORTED_BY_RECOVERY: Final = "one of its partitions was recovered, and may have lost records"
AHEAD_MS: Final = 60_000
"""A recovery that is dated later comes from a wrong clock, and would abort everything till then."""


def is_outdated(txn: Transaction, recovery: Recovery | None) -> bool:
    """Whether its producer is from before the coordinator's log was shortened."""
    return recovery is not None and txn.identity.producer < recovery.first_producer


def must_abort(
    txn: Transaction, own_log: LogId, recoveries: Mapping[LogId, Recovery], now_ms: int
) -> bool:
    if txn.phase is not Phase.OPEN:
        return False
    recovered = filter(None, (recoveries.get(part.log) for part in txn.participants))
    has_lost = any(
        txn.since_ms <= recovery.data_loss_ms <= now_ms + AHEAD_MS for recovery in recovered
    )
    return has_lost or is_outdated(txn, recoveries.get(own_log))


def known_outcomes(transactions: Iterable[Transaction], request: AskOutcomes) -> list[KnownOutcome]:
    """Return the known outcome of each transaction that a log has open."""
    asked = set(request.identities)
    known = {}
    for txn in transactions:
        for outcome in txn.outcomes:
            if outcome.identity in asked:
                known[outcome.identity] = KnownOutcome(
                    outcome.identity, committed=outcome.committed
                )
        if txn.identity in asked:
            fate = known.setdefault(txn.identity, KnownOutcome(txn.identity))
            fate.keeps_epoch = txn.serial is not None
            has_joined = any(part.log == request.log for part in txn.participants)
            fate.is_pending = txn.phase is not Phase.IDLE and (has_joined or not fate.keeps_epoch)
    return list(known.values())
