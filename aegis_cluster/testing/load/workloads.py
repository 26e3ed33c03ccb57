"""All workloads by name, for `Plan.workloads`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.load.capture import Capture
from aegis_cluster.testing.load.closing import Closing
from aegis_cluster.testing.load.jobs import Jobs
from aegis_cluster.testing.load.joins import Joins
from aegis_cluster.testing.load.kafka.groups import KafkaGroups
from aegis_cluster.testing.load.kafka.records import KafkaRecords, KafkaTables
from aegis_cluster.testing.load.kafka.requests.workload import KafkaRequests
from aegis_cluster.testing.load.kafka.transactions import KafkaTransactions
from aegis_cluster.testing.load.processors import Processors
from aegis_cluster.testing.load.projections import Projections
from aegis_cluster.testing.load.schemas.workload import Schemas
from aegis_cluster.testing.load.seeking import Seeking
from aegis_cluster.testing.load.subscription import Subscription
from aegis_cluster.testing.load.tables import Tables

if TYPE_CHECKING:
    from aegis_cluster.testing.load.workload import Workload

THROUGH_GATEWAYS: Final[dict[str, type[Workload]]] = {
    "kafka_groups": KafkaGroups,
    "kafka_records": KafkaRecords,
    "kafka_requests": KafkaRequests,
    "kafka_tables": KafkaTables,
    "kafka_transactions": KafkaTransactions,
    "schemas": Schemas,
}
WORKLOADS: Final[dict[str, type[Workload]]] = {
    "capture": Capture,
    "closing": Closing,
    "jobs": Jobs,
    "joins": Joins,
    "processors": Processors,
    "projections": Projections,
    "seeking": Seeking,
    "subscription": Subscription,
    "tables": Tables,
    **THROUGH_GATEWAYS,
}
