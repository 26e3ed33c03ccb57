"""The simulator's workloads by name: programs that run under faults and check their results."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.load.capture import Capture
from aegis_cluster.testing.load.closing import ClosingWorkload
from aegis_cluster.testing.load.jobs import Jobs
from aegis_cluster.testing.load.joins import Joins
from aegis_cluster.testing.load.processors import Processors
from aegis_cluster.testing.load.projections import Projections
from aegis_cluster.testing.load.seeking import SeekWorkload
from aegis_cluster.testing.load.subscription import Subscription
from aegis_cluster.testing.load.tables import Tables

if TYPE_CHECKING:
    from aegis_cluster.testing.load.workload import Workload

WORKLOADS: Final[dict[str, type[Workload]]] = {
    "capture": Capture,
    "closing": ClosingWorkload,
    "jobs": Jobs,
    "joins": Joins,
    "processors": Processors,
    "projections": Projections,
    "seeking": SeekWorkload,
    "subscription": Subscription,
    "tables": Tables,
}
