"""Handles the status reports that consumers send for monitoring (`wire.messages.reports`).

A subject identifies the reporting consumer.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.errors import Refused
from aegis_cluster.limits import MIB, REPORT_BYTES_MAX
from aegis_cluster.wire.messages import reports as messages
from aegis_cluster.wire.messages.base import EmptyReply

if TYPE_CHECKING:
    from aegis_cluster.broker.command_log import Coordinators
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.groups.coordinator import GroupCoordinator
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.ids import LogIndex

OFFSET_BYTES: Final = 16
PAGE_BYTES: Final = 1 * MIB
TEND_MS: Final = 5_000
"""The interval at which the log learns of processes that have ended without a last report."""


class ReportRequests:
    """The requests of one shard."""

    def __init__(self, env: Environment, coordinators: Coordinators[GroupCoordinator]) -> None:
        self._env = env
        self._coordinators = coordinators
        env.registry.register(
            jobs=[(TEND_MS, self._maintain)],
            handlers={
                messages.SendReport: coordinators.delegating_handler(self._on_report),
                messages.ForgetReports: coordinators.delegating_handler(_forget),
                messages.ListReports: coordinators.read_handler(_page),
            },
        )

    def _on_report(
        self, coordinator: GroupCoordinator, exchange: Exchange, request: messages.SendReport
    ) -> None:
        info = self._env.metadata.topics.get(request.subject.topic)
        bytes_max = REPORT_BYTES_MAX + OFFSET_BYTES * len(info.partitions if info else ())
        if len(msgspec.msgpack.encode(request)) > bytes_max:
            raise Refused("Its report is too large. Use shorter names for its topics.")
        coordinator.reports.hear(exchange.client.key, *request)
        if (index := self._store(coordinator, request.subject)) is None:
            exchange.reply(EmptyReply())
        else:
            coordinator.reply_on_commit(index, exchange, EmptyReply())

    def _store(
        self, coordinator: GroupCoordinator, subject: messages.ConsumerIdentity
    ) -> LogIndex | None:
        if kept := coordinator.reports.to_store(subject):
            with suppress(Refused):  # as on a full disk; a later check stores it
                index = coordinator.write([kept]).index
                coordinator.reports.stored(kept)
                return index
        return None

    def _maintain(self) -> None:
        for coordinator in (known for known in self._coordinators if known.is_current):
            if old := coordinator.reports.forget_leftovers(self._env.metadata.topics.__contains__):
                with suppress(Refused):  # the next coordinator finds them again
                    coordinator.write(old)
            for subject in coordinator.reports.active():
                self._store(coordinator, subject)


def _forget(
    coordinator: GroupCoordinator, exchange: Exchange, request: messages.ForgetReports
) -> None:
    if command := coordinator.reports.forget(request.subject):
        coordinator.reply_on_commit(coordinator.write([command]).index, exchange, EmptyReply())
    else:
        coordinator.read(exchange, EmptyReply)


def _page(coordinator: GroupCoordinator, request: messages.ListReports) -> messages.Reports:
    rows: list[messages.ReportedConsumer] = []
    size = 0
    for subject in sorted(coordinator.reports)[request.skip :]:
        if size > PAGE_BYTES:
            return messages.Reports(rows=tuple(rows), last=request.skip + len(rows))
        rows.append(coordinator.reports.row(subject))
        size += len(msgspec.msgpack.encode(rows[-1]))
    return messages.Reports(rows=tuple(rows), last=None)
