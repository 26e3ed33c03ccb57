"""Creates the components of a shard that move replicas between nodes.

`MoveThrottle` throttles the copying, and `LeaderReporter` reports partitions to the controller.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.broker.moves.held import LeaderReporter
from aegis_cluster.broker.moves.mover import Mover
from aegis_cluster.broker.moves.requests import MoveRequests
from aegis_cluster.broker.moves.shard_reports import ReportCollector
from aegis_cluster.limits import MOVE_RATE_DEFAULT

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.maintenance.leadership import Leadership
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.replica.move_throttle import MoveThrottle


def register(
    env: Environment,
    controller: Controller,
    leadership: Leadership,
    pace: MoveThrottle,
) -> None:
    def keep_pace() -> None:
        rate = env.metadata.move_rate or MOVE_RATE_DEFAULT
        pace.tick(env.now_ms, max(1, rate // env.context.shards))

    pace.moves = lambda log_id: log_id in env.metadata.moves
    env.registry.register(tick=keep_pace)
    LeaderReporter(env, leadership)
    collector = ReportCollector(env)
    MoveRequests(env, controller, collector, Mover(env, controller, collector))
