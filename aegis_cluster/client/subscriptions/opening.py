"""Opens a queue for a program: creates it, or brings its stored options up to date."""

from __future__ import annotations

import logging
import uuid
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from aegis_cluster.client.message import now_ms
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.definitions import QueueDefinition
from aegis_cluster.client.subscriptions.descriptions import RULE_OF
from aegis_cluster.client.subscriptions.renaming import Succession, take_over
from aegis_cluster.errors import ConfigError, Forbidden, SubscriptionNotFound
from aegis_cluster.limits import SUBSCRIPTION_INHERITED_MAX
from aegis_cluster.wire.messages.subscriptions import FailedBefore, OpenSubscription

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.definitions import DeclaredQueue
    from aegis_cluster.wire.messages.subscriptions import OpenReply, QueueSettings, StartOffset

log = logging.getLogger(__name__)


async def open_queue(
    calls: SubscriptionCalls,
    declared: DeclaredQueue,
    starts: tuple[StartOffset, ...],
    deadline: float,
) -> OpenReply:
    """Open the queue. Raises `ConfigError` if the start is refused.

    starts: where a new queue begins.
    """
    rules = declared.config.rules
    succession = await take_over(calls.cluster, declared, deadline)
    predecessor = succession.opened
    starts = succession.starts or starts
    inherited = {} if predecessor is None else declared.inherited_from(predecessor)
    # After a rollback, release 0.7 compares this option too if it is given an object.
    rules = replace(rules, **inherited, keep_unfinished=not declared.is_object)

    def changed_definition(before: QueueDefinition) -> str:
        after = declared.definition(before)
        return after.encode() if after.encode() != before.encode() else ""

    token = uuid.uuid4().hex
    family = dict(succession.names, **{declared.name: token}) if succession.names else {}
    first = declared.definition(QueueDefinition(created_ms=now_ms(), names=family)).encode()
    resumes = bool(declared.handler) and "start" not in declared.named
    opened = await calls.open("have", deadline, rules, starts, first, resumes=resumes, token=token)
    if succession.finished:
        await _take_over_progress(calls, succession, rules, deadline)
    before = QueueDefinition.of(opened)
    if predecessor is not None and before.names:
        await _tell_other_names(calls, succession, before.names, deadline)
    changes = declared.compare(opened.rules, before)
    changed = {name: text for name, text in changes.changed.items() if name not in inherited}
    if changed and changes.error is not None:
        raise changes.error
    if refusal := declared.selection_refusal(before):
        raise ConfigError(refusal, key="keep")
    if changed:
        log.info("%s They are updated.", declared.mismatch_in_words(changed))
    for warning in changes.warnings:
        log.warning("Subscription %s of %s: %s", declared.name, declared.topic, warning)
    names = [RULE_OF[name] for name in changed]
    names += [name for name, value in inherited.items() if getattr(opened.rules, name) != value]
    definition = changed_definition(before)
    if names:
        return await calls.update(opened, rules, names, deadline, definition)
    if definition:
        with suppress(Forbidden):  # a worker need not be allowed to change its queue
            return await calls.update(opened, rules, [], deadline, definition)
    return opened


async def _tell_other_names(
    calls: SubscriptionCalls, succession: Succession, names: dict[str, str], deadline: float
) -> None:
    """Let a rollback find the work of this queue even after its deletion."""
    for name, _ in succession.names:
        other = SubscriptionCalls(calls.cluster, calls.topic, name)
        with suppress(Forbidden, SubscriptionNotFound):
            opened = await other.open("look", deadline)
            definition = replace(QueueDefinition.of(opened), names=names).encode()
            await other.update(opened, opened.rules, [], deadline, definition)


async def _take_over_progress(
    calls: SubscriptionCalls, succession: Succession, rules: QueueSettings, deadline: float
) -> None:
    """Park and settle what the queue has parked and settled under its other names."""
    request = OpenSubscription(
        *calls.key, "have", uuid.uuid4().hex, rules, succession.starts, False, (), "", False
    )
    size = SUBSCRIPTION_INHERITED_MAX
    for name, _ in succession.names:  # these come first, since they also count as finished
        other = SubscriptionCalls(calls.cluster, calls.topic, name)
        rows = await other.all_parked(deadline, unwritten=False)
        failed = tuple(FailedBefore(row.log, row.offset, row.count, row.reason) for row in rows)
        for start in range(0, len(failed), size):
            page = failed[start : start + size]
            await calls.ask(replace(request, finished=(), parked=page), deadline)
    for start in range(0, len(succession.finished), size):
        runs = succession.finished[start : start + size]
        await calls.ask(replace(request, finished=runs), deadline)
