"""A simulation that also has the workloads which go through the gateways."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.load.workloads import WORKLOADS
from aegis_cluster.testing.plan import SHARD_FAULT, draw_additions, draw_plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.scheduler import SECOND
from chaos.gateways.kafka.groups import KafkaGroups
from chaos.gateways.kafka.pipelining.workload import KafkaPipelining
from chaos.gateways.kafka.records import KafkaRecords, KafkaTables
from chaos.gateways.kafka.requests.workload import KafkaRequests
from chaos.gateways.kafka.transactions import KafkaTransactions
from chaos.gateways.schemas.workload import Schemas
from chaos.gateways.workload import GatewayWorkload

if TYPE_CHECKING:
    from aegis_cluster.testing.load.workload import Workload
    from aegis_cluster.testing.report import Report

THROUGH_GATEWAYS: Final[dict[str, type[Workload]]] = {
    "kafka_groups": KafkaGroups,
    "kafka_pipelining": KafkaPipelining,
    "kafka_records": KafkaRecords,
    "kafka_requests": KafkaRequests,
    "kafka_tables": KafkaTables,
    "kafka_transactions": KafkaTransactions,
    "schemas": Schemas,
}


class GatewaySimulation(Simulation):
    """A cluster with our own clients and those of its gateways."""

    workload_kinds = WORKLOADS | THROUGH_GATEWAYS

    def _new_workload(self, name: str) -> Workload:
        workload = super()._new_workload(name)
        if isinstance(workload, GatewayWorkload):
            workload.nodes = self.nodes
            workload.can_spare_a_node = not (self.plan.needs_all or self.plan.down_after_heal)
        return workload


def run_seed(seed: int, workload: str) -> Report:
    """Run the plan of a seed with this workload."""
    plan = draw_plan(random.Random(seed))
    draw_additions(plan, seed, [workload])
    plan.workloads = (workload,)
    if workload in THROUGH_GATEWAYS:
        plan.transactions = None  # an operator of either may abort any transaction
        plan.safety_us = max(plan.safety_us, 4 * SECOND)
    if workload == "kafka_pipelining":
        plan.faults[SHARD_FAULT] = 3
    return GatewaySimulation(seed, plan).run()
