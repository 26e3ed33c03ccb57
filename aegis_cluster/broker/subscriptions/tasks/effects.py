"""The decisions of the state machine of tasks, before they are written to the log."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import OffsetRun, Purge
    from aegis_cluster.broker.subscriptions.tasks.claims import ClaimChanges
    from aegis_cluster.broker.subscriptions.workflows.table import Workflow
    from aegis_cluster.wire.messages.tasks import Position
    from aegis_cluster.wire.messages.workflows import Mail
    from aegis_cluster.wire.task_records import TaskRecord


@dataclass(slots=True)
class Effects:
    """The results of one decision.

    cancelled: the tasks that may never begin from now on.
    succeeded: the messages whose handlers have returned.
    dropped: the tasks that the queue has to settle, or to take from their workers.
    schedules: the delayed messages of new tasks.
    workflows: the changed ones; None for one that is removed.
    """

    claims: ClaimChanges  # of the locks that tasks have on their unique names
    records: list[TaskRecord] = field(default_factory=list)
    cancelled: list[OffsetRun] = field(default_factory=list)
    succeeded: list[OffsetRun] = field(default_factory=list)
    purge: Purge | None = None
    dropped: list[Position] = field(default_factory=list)
    schedules: list[bytes] = field(default_factory=list)
    workflows: dict[str, Workflow | None] = field(default_factory=dict)
    mail: list[Mail] = field(default_factory=list)
