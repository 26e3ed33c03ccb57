"""Handles requests about quotas: the controller changes them and keeps the tracker of all rates."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.metadata.requests import reply_with_log_index
from aegis_cluster.cluster.quotas import change_quotas
from aegis_cluster.errors import NotReady
from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.limits import QUOTAS_MAX
from aegis_cluster.network.pacing import RateTracker
from aegis_cluster.wire.messages.quotas import (
    AskQuotas,
    AskUsages,
    Budget,
    ChangeQuotas,
    QuotaReserved,
    Quotas,
    ReserveQuota,
    Usage,
    Usages,
    is_budget_current,
)
from aegis_cluster.wire.protocol import NUMBER_MAX

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.broker.network.exchange import Exchange

EXPIRE_MS: Final = 10_000


class QuotaRequests:
    """The rate tracker is only in memory: a new controller begins with an empty one."""

    def __init__(self, env: Environment, metadata: Metadata, controller: Controller) -> None:
        self._env = env
        self._metadata = metadata
        self._controller = controller
        self._tracker: RateTracker[Budget] = RateTracker()
        env.registry.register(
            handlers={
                ChangeQuotas: self._change,
                AskQuotas: self._ask,
                AskUsages: self._usages,
                ReserveQuota: self._book,
            },
            peer_handlers={ReserveQuota: self._book},
            jobs=[(EXPIRE_MS, self._expire)],
        )

    def _change(self, exchange: Exchange, request: ChangeQuotas) -> None:
        self._controller.submit(
            lambda table: change_quotas(table, request.changes), reply_with_log_index(exchange)
        )

    def _ask(self, exchange: Exchange, request: AskQuotas) -> None:
        if not self._metadata.is_fresh:
            raise NotReady("This node has not caught up with the cluster's metadata.")
        table = self._env.metadata
        is_known = request.known == table.quotas_index
        exchange.reply(
            Quotas(index=table.quotas_index, quotas=None if is_known else [*table.quotas.values()])
        )

    def _expire(self) -> None:
        self._tracker.keep_only(
            partial(is_budget_current, self._env.metadata.quotas), self._env.now_ms
        )

    def _usages(self, exchange: Exchange, _: AskUsages) -> None:
        self._env.leader(METADATA_LOG)
        self._expire()
        usages = [
            Usage(budget, min(spent.size, NUMBER_MAX), min(int(spent.delayed_ms), NUMBER_MAX))
            for budget, spent in self._tracker.spent.items()
        ]
        exchange.reply(
            Usages(usages=sorted(usages, key=lambda usage: -usage.delayed_ms)[:QUOTAS_MAX])
        )

    def _book(self, exchange: Exchange, request: ReserveQuota) -> None:
        self._env.leader(METADATA_LOG)
        wait_ms = self._tracker.book(request.budget, request.size, self._env.now_ms)
        exchange.reply(QuotaReserved(wait_ms=min(wait_ms, NUMBER_MAX)))
