"""Recovers from a lost quorum, as a client of the surviving nodes: inspect, decide, wait.

The rule it protects: the decision is one request, and the nodes do the rest by themselves. So the
command may die at any moment, and be run again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.client.connection.failures import is_undecided
from aegis_cluster.cluster.metadata_table import TableLoader
from aegis_cluster.cluster.recovery_plan import (
    RecoveryOptions,
    RecoveryPlan,
    Survivors,
    make_plan,
    tiered_at_risk,
)
from aegis_cluster.errors import (
    AegisError,
    CorruptLog,
    InvalidTopic,
    NotReady,
    OutcomeUnknown,
    PeerViolation,
    Refused,
    RequestTimeout,
    TopicNotFound,
    Unauthorized,
    Unavailable,
    WrongCluster,
)
from aegis_cluster.ids import METADATA_LOG, METADATA_TOPIC
from aegis_cluster.monitoring.explain.findings import join_names
from aegis_cluster.storage.files.checked_file import unpack_body
from aegis_cluster.wire.descriptions import node_from_fields
from aegis_cluster.wire.messages.bootstrap import EMPTY_DISK
from aegis_cluster.wire.messages.recovery import (
    CHOICES_MAX,
    TERM_MAX,
    AskInventory,
    RecoverLogs,
    ShardInventory,
)

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import LogId, Member
    from aegis_cluster.wire.descriptions import NodeInfo

SILENT_S: Final = 3.0
"""A node that accepts no connection for this long counts as lost."""
ANSWER_S: Final = 15.0
LOOKS: Final = Backoff(0.1, 1.0)
"""The pauses between polls of the nodes."""

Target = tuple[str, int | None]
"""A topic, and one of its partitions or None for all."""


class RecoveryRun:
    """One run of the command.

    bootstrap: the addresses that the operator has given.
    targets: None for the whole cluster.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        bootstrap: Sequence[str],
        targets: Sequence[Target] | None = None,
        wishes: RecoveryOptions | None = None,
    ) -> None:
        self._cluster = cluster
        self._bootstrap = bootstrap
        self._targets = targets
        self._wishes = wishes or RecoveryOptions()
        self._deadline = 0.0
        self._known: list[NodeInfo] = []
        self._alive: dict[str, NodeInfo] = {}
        """Each node that answers, by the address of its first shard."""

    # ---- looking

    async def plan(self, deadline: float) -> RecoveryPlan:
        """Return what is to be done now; nothing is changed. Raises `Refused`."""
        self._deadline = deadline
        await self._cluster.connect(deadline)
        self._known = list(self._cluster.metadata.nodes.values())
        survivors = await self._ask_survivors(self._all_endpoints())
        source, table = await self._newest_table(survivors)
        if table.nodes.keys() - {info.node for info in self._known}:
            self._known = list(table.nodes.values())
            source, table = await self._newest_table(
                await self._ask_survivors(self._all_endpoints())
            )
        self._alive = {at: info for at, info in self._alive.items() if info.node in table.nodes}
        wishes = self._wishes._replace(only=self._logs(table))
        plan = make_plan(table, await self._ask_survivors(self._alive), source, wishes)
        if plan.start is not None and self._targets is not None:
            raise Refused(
                "The cluster's own metadata has lost its majority, so no single partition can be"
                " recovered. Start the missing nodes, or if they are permanently lost, run `aegis"
                " cluster recover`."
            )
        tiered = tiered_at_risk(plan)
        if plan.steps or tiered:  # this reads all committed offsets, so only now
            survivors = await self._ask_survivors(self._alive, AskInventory(with_positions=True))
            store_error = await self._ask_remote_ends(survivors, source, tiered)
            plan = make_plan(table, survivors, source, wishes)
            plan.store_error = store_error
        terms = [step.choice.term for step in plan.steps] + [plan.start.term if plan.start else 0]
        if max(terms) > TERM_MAX:
            raise Refused("A partition was recovered too often; copy its records to a new topic.")
        return plan

    def _all_endpoints(self) -> list[str]:
        routes = self._cluster.metadata.routes
        return list(dict.fromkeys([*map(routes.control, self._known), *self._bootstrap]))

    async def _ask_survivors(
        self, endpoints: Iterable[str], ask: AskInventory | None = None
    ) -> Survivors:
        """Ask all shards of the nodes at these addresses."""
        answers = await asyncio.gather(
            *(self._ask_node(at, ask or AskInventory()) for at in endpoints)
        )
        nodes = {info.member: (info, shards) for info, shards in filter(None, answers)}
        routes = self._cluster.metadata.routes
        self._alive = {routes.control(info): info for info, _ in nodes.values()}
        return Survivors(nodes[member] for member in sorted(nodes))

    async def _ask_node(
        self, endpoint: str, ask: AskInventory
    ) -> tuple[NodeInfo, list[ShardInventory]] | None:
        first = await self._ask_shard(endpoint, ask)
        if first is None:
            return None
        info = node_from_fields(first.node)
        routes = self._cluster.metadata.routes
        shards = await asyncio.gather(
            *(self._ask_shard(routes.control(info, shard), ask) for shard in range(info.shards)[1:])
        )
        if None in shards:
            raise NotReady(
                f"{info.name} runs, but not all of its shards answer. Wait for them or stop the"
                " node, and run the command again."
            )
        return info, [first, *filter(None, shards)]

    async def _ask_shard(self, endpoint: str, ask: AskInventory) -> ShardInventory | None:
        """Return None if nothing of this cluster is there. Any other failure ends the command: a
        node that refuses our key, or is slow, is not lost."""
        cluster = self._cluster
        deadline = min(self._deadline, cluster.deadline(ANSWER_S))
        has_time = cluster.deadline(SILENT_S) <= deadline
        try:
            return await cluster.ask(endpoint, ask, deadline, connect_s=SILENT_S)
        except Unauthorized:
            raise
        except NotReady as error:
            if error.details.get(EMPTY_DISK):  # its data is lost, and it joins afterwards
                return None
            raise
        except (Unavailable, WrongCluster) as error:
            if has_time:
                return None
            raise NotReady(f"There was no time to wait for {endpoint}; raise --timeout.") from error
        except OutcomeUnknown as error:
            raise NotReady(
                f"The node at {endpoint} has stopped answering. Run the command again."
            ) from error

    async def _ask_remote_ends(self, survivors: Survivors, node: Member, logs: list[LogId]) -> str:
        """Fill `remote_ends`. Returns why the store has failed, or an empty text."""
        cluster = self._cluster
        endpoint = cluster.metadata.routes.control(survivors.nodes[node])
        survivors.remote_ends = dict.fromkeys(logs)
        for log_id in logs:
            deadline = min(self._deadline, cluster.deadline(ANSWER_S))
            try:
                answer = await cluster.ask(endpoint, AskInventory(remote_log=log_id), deadline)
            except (NotReady, OutcomeUnknown, RequestTimeout) as error:
                return error.message
            survivors.remote_ends[log_id] = answer.remote_end or 0
        return ""

    async def _newest_table(self, survivors: Survivors) -> tuple[Member, MetadataTable]:
        source = survivors.with_newest_table()
        if source is None:
            raise CorruptLog(
                "No node that answers has the cluster's metadata intact. Start one that has, or"
                " restore a backup; `aegis log salvage` saves the records of a stopped node."
            )
        endpoint = self._cluster.metadata.routes.control(survivors.nodes[source])
        inventory = await self._ask_shard(endpoint, AskInventory(with_table=True))
        loader = TableLoader()
        if inventory is None:
            raise NotReady(f"The node at {endpoint} has stopped answering. Run the command again.")
        try:
            for chunk in unpack_body(inventory.table):
                loader.add(chunk)
        except (TypeError, ValueError) as error:
            raise PeerViolation(f"The node at {endpoint} has sent no metadata: {error}") from error
        return source, loader.table

    def _logs(self, table: MetadataTable) -> set[LogId] | None:
        if self._targets is None:
            return None
        logs = set()
        for name, number in self._targets:
            if name == METADATA_TOPIC:
                raise InvalidTopic(f"{name} is recovered by `aegis cluster recover`.")
            if name not in table.topics:
                raise TopicNotFound(f"There is no topic {name!r}.", topic=name)
            partitions = table.topics[name].partitions
            if number is not None and number >= len(partitions):
                raise InvalidTopic(f"{name} has the partitions 0 to {len(partitions) - 1}.")
            logs |= {each.log_id for each in partitions if number in (None, each.partition)}
        return logs

    # ---- deciding and waiting

    async def carry_out(
        self, agreed: RecoveryPlan, deadline: float, *, plan_again: bool = False
    ) -> RecoveryPlan:
        """Recover, and return the plan once all its partitions serve.

        plan_again: time has passed since it was made.

        Raises `Refused`, `OutcomeUnknown`.
        """
        self._deadline = deadline
        plan = await self.plan(deadline) if plan_again else agreed
        if plan.is_empty or plan.exceeds(agreed):
            raise Refused("The cluster has changed meanwhile, and nothing was done. Run it again.")
        choices = [step.choice for step in plan.steps]
        start = plan.start
        for first in range(0, max(1, len(choices)), CHOICES_MAX):
            await self._decide(
                plan, RecoverLogs(choices[first : first + CHOICES_MAX], start), deadline
            )
            start = None
        await self._served(plan, deadline)
        return plan

    async def _decide(self, plan: RecoveryPlan, request: RecoverLogs, deadline: float) -> None:
        cluster = self._cluster
        if request.start is None:
            await cluster.ask_controller(request, deadline)
            return
        endpoint = cluster.metadata.routes.control(plan.survivors.nodes[plan.source])
        pauses = RetryDelays(LOOKS, deadline)
        while True:
            try:
                await cluster.ask(endpoint, request, deadline)
            except AegisError as error:
                if not is_undecided(error):
                    raise
                if cluster.now() >= deadline:
                    raise OutcomeUnknown(f"{error} Run the command again.") from error
                await pauses.wait()
            else:
                return

    async def _served(self, plan: RecoveryPlan, deadline: float) -> None:
        pauses = RetryDelays(LOOKS, deadline)
        endpoints = list(self._alive)
        waiting: dict[LogId, tuple[str, int]] = {
            step.choice.log: (str(step.name), step.choice.term) for step in plan.steps
        }
        waiting[METADATA_LOG] = METADATA_TOPIC, plan.start.term if plan.start else 0
        while self._cluster.now() < deadline:
            try:
                now = await self._ask_survivors(endpoints)
            except NotReady:
                now = Survivors(())
            waiting = {log: row for log, row in waiting.items() if not now.serves(log, row[1])}
            if not waiting and now.is_ready:
                return
            await pauses.wait()
        if waiting:
            raise RequestTimeout(
                f"The recovery is decided, but {join_names(name for name, _ in waiting.values())}"
                " had no leader in time. The nodes continue automatically; see `aegis cluster"
                " status`."
            )
