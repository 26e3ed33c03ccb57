"""Runs a whole cluster in one process, from one seed, and reports whether it kept its promises.

The idea: a run has two stages. While faults happen, only safety is checked: everything that clients
saw and replicas applied. Then all faults end, and within a limit of virtual time all writes must
end, new ones must be stored, all replicas must agree, and everything must be read back.

The rule it protects: a seed always gives the same run. All random numbers come from generators made
from the seed, and `Report.trace` is a hash of everything that was delivered.

The `FaultScheduler` injects the faults of the `Plan`, and `ReplicaWatch` checks Raft's invariants.
An `OffsetClient` polls end offsets, and `ShortLivedTopic` creates and deletes a topic again and
again.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import InvariantBroken
from aegis_cluster.testing.convergence import (
    describe_replicas,
    flow_control_us,
    log_starts,
    nothing_is_kept,
    replicas_agree,
)
from aegis_cluster.testing.knobs import knobs, patched
from aegis_cluster.testing.load.clients import (
    LoadTopic,
    OffsetClient,
    Producer,
    ReadingClient,
    TopicMaker,
)
from aegis_cluster.testing.load.events import EVENTS, EventWriter, lost_event, stored_events
from aegis_cluster.testing.load.lease import Holder, LeaseService
from aegis_cluster.testing.load.passing import SHORT_LIVED_TOPIC, ShortLivedTopic
from aegis_cluster.testing.load.transactions import TransactionRun
from aegis_cluster.testing.load.workloads import WORKLOADS
from aegis_cluster.testing.plan import Plan, draw_additions, draw_plan
from aegis_cluster.testing.report import VIOLATIONS_SHOWN, Report, Verdict, traceback_lines
from aegis_cluster.testing.simulator.faults import FaultScheduler
from aegis_cluster.testing.simulator.gateways import add_gateways
from aegis_cluster.testing.simulator.network import Network, RequestDuplicator
from aegis_cluster.testing.simulator.node import SimulatedNode, bootstrap_of, new_nodes
from aegis_cluster.testing.simulator.operations import Operations
from aegis_cluster.testing.simulator.programs import Programs
from aegis_cluster.testing.simulator.scheduler import MS, SECOND, Runaway, Scheduler
from aegis_cluster.testing.simulator.threads import ThreadPreemption
from aegis_cluster.testing.simulator.watch import ReplicaWatch, check_states, whole_logs
from aegis_cluster.testing.verdicts.checkers import check_history, check_logs, settled
from aegis_cluster.testing.verdicts.history import History, Outcome
from aegis_cluster.testing.verdicts.transactions import check_transactions
from aegis_cluster.wire.descriptions import EVENT_STORE

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.load.workload import Workload
    from aegis_cluster.testing.simulator.process import SimulatedProcess


BOOTSTRAP_US: Final = 30 * SECOND
READ_US: Final = 10 * SECOND
"""The time limit for the last reads, after all transactions have ended."""
EXPIRY_US: Final = 5 * SECOND
"""How much later than twice its retention time the last record may be deleted."""
COMPACTION_US: Final = 6 * SECOND
"""The time in which closed segments of a compacted topic are compacted."""
IDLE_ASK_US: Final = 2 * SECOND
"""The time between two requests for offsets once the load has ended."""
SCAVENGED_US: Final = 2 * SECOND
"""The time in which deleted events are removed from disk: ten passes of compaction."""


class Simulation:
    """A cluster and its clients. Call `run`, or end other calls with `close`."""

    node_kind = SimulatedNode
    workload_kinds = WORKLOADS

    def __init__(self, seed: int, plan: Plan | None = None) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.plan = plan = plan or self._draw_plan()
        self.scheduler = Scheduler()
        self.network = Network(self.scheduler, self._generator())
        self.watch = ReplicaWatch(lambda: self.scheduler.now_us // MS)
        self.history = History(expires=plan.expires)
        self.topic = LoadTopic("numbers")
        self.report = Report(seed)
        self.interruptions = ThreadPreemption(
            self.scheduler, random.Random(f"threads {seed}"), plan.interrupted
        )
        self.nodes = self._make_nodes()
        for node in self.nodes:
            node.run_job = self.interruptions.run
        self.operations = Operations(self.nodes, self.topic)
        self.adversary = FaultScheduler(
            plan=self.plan,
            rng=self._generator(),
            scheduler=self.scheduler,
            network=self.network,
            nodes=self.nodes,
            operations=self.operations,
        )
        self.programs = Programs(
            self.scheduler, self.network, random.Random(f"programs {self.seed}")
        )
        add_gateways(self.nodes, self.programs)
        self.workloads = {name: self._new_workload(name) for name in plan.workloads}
        self.transactions: TransactionRun | None = None
        if plan.transactions is not None:
            self.transactions = TransactionRun(
                plan.transactions,
                random.Random(f"transactional clients {seed}"),
                scheduler=self.scheduler,
                network=self.network,
                client=self._client,
            )
        self.events = LoadTopic(EVENTS)
        self.event_writer: EventWriter | None = None
        self.passing: ShortLivedTopic | None = None
        self.lease: LeaseService | None = None
        self.producers: list[Producer] = []
        self.readers: list[ReadingClient] = []
        self.askers: list[OffsetClient] = []
        self._sessions = 0
        self._writing = False

    def _draw_plan(self) -> Plan:
        plan = draw_plan(self.rng)
        draw_additions(plan, self.seed, sorted(WORKLOADS))
        return plan

    def _generator(self) -> random.Random:
        return random.Random(self.rng.getrandbits(64))

    def _make_nodes(self) -> list[SimulatedNode]:
        nodes = new_nodes(
            self.plan.nodes,
            self._generator,
            self.node_kind,
            shards=self.plan.shards,
            scheduler=self.scheduler,
            network=self.network,
            limits=self.plan.limits,
            finalized=self.plan.finalized,
            on_turn=self.check_turn,
        )
        for node, traits in zip(nodes, self.plan.machines, strict=False):
            node.traits = traits
        return nodes

    def check_turn(self, node: SimulatedNode, process: SimulatedProcess) -> None:
        """Check the invariants after one iteration of a process's loop."""
        self.watch.check_turn(node, process)

    def _new_workload(self, name: str) -> Workload:
        rng = random.Random(f"workload {name} {self.seed}")
        kind = self.workload_kinds[name]
        return kind(self.programs, self.scheduler, bootstrap_of(self.nodes), rng)

    # ---- the run

    def run(self) -> Report:
        """Run both stages. Errors of the cluster are reported, not raised."""
        of_workloads = [knob for workload in self.workloads.values() for knob in workload.knobs]
        try:
            with patched([*knobs(self.plan), *of_workloads]), self.programs.surroundings:
                self._run()
        except (Runaway, MemoryError) as error:
            self.report.fail(
                Verdict.RUNAWAY,
                [f"{type(error).__name__}: {error}", *describe_replicas(self.nodes)],
            )
        except (InvariantBroken, Exception) as error:  # noqa: BLE001 - each is a finding of this run
            what = f"{type(error).__name__}: {error}"
            self.report.fail(Verdict.CRASH, [what, *traceback_lines(error)])
        if failures := self._gateway_failures():
            self.report.fail(Verdict.CRASH, failures[:VIOLATIONS_SHOWN])
        self.report.check(self.watch.violations)
        problems = [
            f"{name}: {what}" for name, load in self.workloads.items() for what in load.problems
        ]
        problems += check_history(self.history)
        if self.transactions is not None:
            problems += check_transactions(self.transactions.record)
            problems += [f"orders: {what}" for what in check_history(self.transactions.orders)]
        self.report.check(problems)
        self._finish_report()
        self.close()
        return self.report

    def close(self) -> None:
        """End all clients and interrupted jobs; `run` does this itself."""
        self.interruptions.end()
        self.programs.close()
        for workload in self.workloads.values():
            workload.throw_away()

    def _run(self) -> None:
        self.bootstrap()
        self.begin_load()
        self.adversary.begin()
        self.scheduler.run(self.scheduler.now_us + self.plan.safety_us, self._is_broken)
        if self._is_broken():
            return
        self.heal()

    def _is_broken(self) -> bool:
        """Whether a violation was found, after which the run need not continue."""
        return bool(self.watch.violations)

    def _finish_report(self) -> None:
        report = self.report
        writes = self.history.writes
        report.trace = self.scheduler.trace
        report.events = self.scheduler.events
        report.counts |= {
            **{
                outcome.value: sum(write.outcome is outcome for write in writes)
                for outcome in Outcome
            },
            "reads": len(self.history.reads),
            "messages": self.network.messages,
            "elections": self.watch.elections,
            # How often a node or one of its shards has ended.
            "ends": sum(len(node.ends) for node in self.nodes),
        }
        report.acts = self.adversary.acts + [
            f"node {node.number}: {end}" for node in self.nodes for end in node.ends
        ]

    # ---- beginning

    def bootstrap(self) -> None:
        """Start the nodes and create all topics, before anything fails."""
        for node in self.nodes:
            node.restart_after_us = lambda: 50 * MS
            node.start()
        plan = self.plan
        self._make_topic(
            self.topic,
            partitions=plan.partitions,
            retention="unlimited" if plan.retention_ms is None else f"{plan.retention_ms}ms",
            retention_bytes=plan.retention_bytes,
        )
        self.watch.expire(self.topic.log_ids, plan.retention_ms)
        if self.transactions is not None:
            self._bootstrap_transactions(self.transactions)
        if plan.events:
            self._make_topic(self.events, partitions=1, kind=EVENT_STORE)
        for name, workload in self.workloads.items():
            if not self._run_step(workload.prepare, workload, BOOTSTRAP_US):
                self.report.fail(Verdict.LIVENESS, [f"the workload {name} could not be prepared"])

    def _run_step(
        self,
        part: Callable[[StreamingEngine], Coroutine[Any, Any, None]],
        workload: Workload,
        within_us: int,
    ) -> bool:
        """Run one method of a workload; return whether it ended in time."""

        async def whole() -> None:
            async with workload.engine() as engine:
                await part(engine)

        task = self.programs.new("judge").start(whole())
        is_done = self._wait(self.scheduler.now_us + within_us, task.done)
        if is_done:
            task.result()
        return is_done

    def _make_topic(self, topic: LoadTopic, **wanted: Any) -> None:
        name = topic.name
        config = TopicConfig(**wanted)
        admin = TopicMaker(topics={name: topic}, wanted={name: config}, **self._client())
        done = self.scheduler.run(self.scheduler.now_us + BOOTSTRAP_US, lambda: admin.done)
        admin.close()
        if not done:
            self.report.fail(Verdict.LIVENESS, [f"the topic {topic.name} could not be created"])

    def _bootstrap_transactions(self, run: TransactionRun) -> None:
        run.make_topics()
        if not self.scheduler.run(self.scheduler.now_us + BOOTSTRAP_US, run.topics_made):
            self.report.fail(Verdict.LIVENESS, ["the topics of transactions could not be created"])
        load = run.load
        if load.repeated:
            rng = random.Random(f"repeated requests {self.seed}")
            self.network.repeats = RequestDuplicator(
                rng, load.repeated, longest_us=load.repeated_us
            )

    def _client(self) -> dict[str, Any]:
        """The arguments of a new client."""
        self._sessions += 1
        return {
            "number": self._sessions,
            "programs": self.programs,
            "bootstrap": bootstrap_of(self.nodes),
            "scheduler": self.scheduler,
            "rng": self._generator(),
            "history": self.history,
            "topic": self.topic,
        }

    def begin_load(self) -> None:
        """Start all clients."""
        plan = self.plan
        self._writing = True
        for index in range(plan.producers):
            self.producers.append(self._new_producer())
            self.scheduler.after(0, self._write_on, index, self.scheduler.now_us)
        self.readers = [ReadingClient(**self._client()) for _ in range(plan.readers)]
        if self.transactions is not None:
            self.transactions.begin()
        if plan.events:
            self.event_writer = EventWriter(**self._client())
        if plan.passing:
            client = {**self._client(), "topic": LoadTopic(SHORT_LIVED_TOPIC)}
            self.passing = ShortLivedTopic(deleted=self.watch.deleted, **client)
        for workload in self.workloads.values():
            workload.begin()
            self.scheduler.after(SECOND // 2, workload.inject_fault)
        if plan.lease_us:
            self._begin_lease()
        if not plan.pause_to_us:  # requests for offsets would keep every log awake
            self.askers = [OffsetClient(every_us=200 * MS, **self._client())]

    def _begin_lease(self) -> None:
        """Start a lease, and write under it with one holder after another."""
        partitions = self.plan.partitions
        rng = self._generator()

        def new_holder(lease: LeaseService, token: int) -> Holder:
            return Holder(lease=lease, token=token, deadline_s=1.0, **self._client())

        self.lease = LeaseService(
            scheduler=self.scheduler,
            rng=rng,
            new_holder=new_holder,
            every_us=self.plan.lease_us,
            write=lambda holder: holder.publish(rng.randrange(partitions), 1),
        )
        self.lease.hand_on()

    def _new_producer(self) -> Producer:
        return Producer(deadline_s=self.rng.choice((1.0, 3.0)), **self._client())

    def _write_on(self, index: int, begun_us: int) -> None:
        """Let one producer write at random intervals until the load ends."""
        if not self._writing:
            return
        plan = self.plan
        rng = self.rng
        since = self.scheduler.now_us - begun_us
        if self.adversary.client_crashes:
            self.adversary.client_crashes -= 1
            self.producers[index].close()
            self.producers[index] = self._new_producer()
        if not plan.pause_from_us <= since < plan.pause_to_us:
            for _ in range(rng.choice((1, 1, 1, 4))):
                self.producers[index].publish(
                    rng.randrange(plan.partitions),
                    rng.randint(1, plan.records_max),
                    rng.randint(0, plan.value_bytes_max),
                )
        pause_us = int(rng.expovariate(1 / plan.write_every_us)) + MS
        self.scheduler.after(pause_us, self._write_on, index, begun_us)

    # ---- the end

    def heal(self) -> None:
        """End all faults, and check that everything works again."""
        self._writing = False
        self.interruptions.share = 0.0
        if self.lease is not None:
            self.lease.stop()
        self.adversary.heal()
        if self.transactions is not None:
            self.transactions.stop_faults()
        for workload in self.workloads.values():
            if workload.longer_us:
                self.scheduler.after(workload.longer_us, workload.calm)
            else:
                workload.calm()
            if workload.needs_right_clocks:
                for node in self.nodes:
                    node.traits.wall_offset_ms = 0
        deadline_us = self.scheduler.now_us + self.plan.heal_us
        if not self._wait(deadline_us, self._writes_ended):
            self._stuck("writes did not end")
            return
        for partition in range(self.plan.partitions):
            if not self._store_one(partition, deadline_us):
                self._stuck(f"no new write was stored in partition {partition}")
                return
        for asker in self.askers:  # little changes from now on, and reads keep logs awake
            asker.every_us = IDLE_ASK_US
        self._end_transactions()
        self._end_events()
        self._end_passing()
        for name, workload in self.workloads.items():
            self._end_workload(name, workload)
        self._read_back(max(deadline_us, self.scheduler.now_us + READ_US))
        self._expire()
        self._check_leftovers()

    def _check_leftovers(self) -> None:
        """Check that idle clients hold no tasks, requests or messages."""
        if self.report.verdict is not Verdict.OK:
            return
        problems = [
            what
            for client in (*self.producers, *self.readers, *self.askers)
            for what in client.leftovers()
        ]
        if problems:
            self.report.fail(Verdict.RUNAWAY, problems[:VIOLATIONS_SHOWN])

    def _end_transactions(self) -> None:
        """Wait until all orders are handled and late requests have arrived, then read all
        topics."""
        run = self.transactions
        if run is None:
            return
        for done, what in (
            (run.is_drained, "orders are not handled"),
            (run.has_stopped, "transactional clients do not come to an end"),
        ):
            if not self._wait(self.scheduler.now_us + self.plan.heal_us, done):
                self._stuck(what)
                return
            run.stop()
        run.go()
        repeats = self.network.repeats
        self.network.repeats = None
        if repeats is not None:
            self.scheduler.run(repeats.until_us + SECOND, self._is_broken)
            run.repeated_requests = repeats.count
        if run.load.restarts:
            self._restart_nodes(COMPACTION_US)
        run.read_back()
        if not self._wait(self.scheduler.now_us + self.plan.heal_us, run.is_read):
            self._stuck("transactions hang, or cannot be read")
            self.report.problems += run.hanging()

    def _end_events(self) -> None:
        """Wait until every append is acknowledged, then let the nodes remove deleted events from
        disk, and restart nodes.
        """
        writer = self.event_writer
        if writer is None:
            return
        writer.stopping = True
        if not self._wait(self.scheduler.now_us + self.plan.heal_us, writer.has_stopped):
            self._stuck("events are not acknowledged")
            return
        self._restart_nodes(SCAVENGED_US)

    def _end_passing(self) -> None:
        """Let the `ShortLivedTopic` client stop with its last topic, and report its problems."""
        client = self.passing
        if client is None:
            return
        client.stopping = True
        if not self._wait(self.scheduler.now_us + self.plan.heal_us, lambda: client.has_stopped):
            self._stuck("a topic that comes and goes does not get on")
        self.report.check(client.problems)
        self.report.counts["topics_made"] = client.made

    def _end_workload(self, name: str, workload: Workload) -> None:
        """Finish a workload, and let all of its processes end."""
        if not self._run_step(workload.finish, workload, 2 * self.plan.heal_us):
            self._stuck(f"the workload {name} does not come to its end")
            return
        workload.leave()
        if not self._wait(
            self.scheduler.now_us + self.plan.heal_us, lambda: not workload.running_programs
        ):
            self._stuck(f"{', '.join(workload.running_programs)} (workload {name}) cannot leave")
        self.report.counts |= workload.counts

    def _restart_nodes(self, wait_us: int) -> None:
        """Wait for compaction, then restart all nodes except one. They build their state from the
        compacted logs; the other node still has its old state, for comparison."""
        self.scheduler.run(self.scheduler.now_us + wait_us, self._is_broken)
        goes_on = random.Random(f"restarts {self.seed}").randrange(len(self.nodes))
        for index, node in enumerate(self.nodes):
            if index != goes_on:
                node.kill("restarts")

    def _store_one(self, partition: int, deadline_us: int) -> bool:
        """Write until a write is acknowledged; return False if that takes too long."""
        while True:
            write = self.producers[0].publish(partition, 1)
            if not self._wait(deadline_us, lambda write=write: settled([write])):  # type: ignore[misc]
                return False
            if write.outcome is Outcome.OK:
                return True

    def _wait(self, deadline_us: int, done: Callable[[], bool]) -> bool:
        """Run until `done` returns True or the deadline passes. It is called every 20 ms of virtual
        time only, since that is cheaper."""
        while not done():
            if self.scheduler.now_us >= deadline_us or self._is_broken():
                return False
            self.scheduler.run(min(deadline_us, self.scheduler.now_us + 20 * MS))
        return True

    def _writes_ended(self) -> bool:
        holders = self.lease.holders if self.lease is not None else []
        live = {client.number for client in (*self.producers, *holders) if not client.closed}
        return settled([write for write in self.history.writes if write.producer in live])

    def _stuck(self, what: str) -> None:
        if not (self._is_broken() or self._gateway_failures()):
            self.report.fail(Verdict.LIVENESS, [what, *describe_replicas(self.nodes)])

    def _gateway_failures(self) -> list[str]:
        gateways = (gateway for node in self.nodes for gateway in node.gateways)
        return [what for gateway in gateways for what in gateway.failures]

    def _read_back(self, deadline_us: int) -> None:
        """Check that a new reader gets everything up to the high watermarks, and that logs
        agree."""
        self.adversary.revive()
        asker = OffsetClient(every_us=100 * MS, **self._client())
        everything = range(self.plan.partitions)
        if not self._wait(deadline_us, lambda: len(asker.ends) == len(everything)):
            self._stuck("nobody answers for the end of the log")
            return
        reader = ReadingClient(**self._client())
        readers = [reader, *self.readers]
        if not self._wait(
            deadline_us,
            lambda: all(r.positions[p] >= asker.ends[p] for r in readers for p in everything),
        ):
            positions = [r.positions for r in readers]
            self._stuck(f"readers stand at {positions}, not at the ends {asker.ends}")
            return
        asker.every_us = IDLE_ASK_US
        if self.plan.expires:
            self.history.starts = log_starts(self.history)
        self.history.final = {p: [] for p in everything}
        for read in self.history.reads:
            if read.reader == reader.number:
                self.history.final[read.partition].append((read.offset, read.value))
        self._compare_replicas(deadline_us)

    def _expire(self) -> None:
        """Check that all records expire once nobody writes, whatever the nodes' clocks say."""
        retention_ms = self.plan.retention_ms
        if retention_ms is None or self.report.verdict is not Verdict.OK:
            return
        if not self._wait(
            self.scheduler.now_us + 2 * retention_ms * MS + EXPIRY_US,
            lambda: nothing_is_kept(self.operations, self.topic.log_ids),
        ):
            self._stuck("old records are never deleted")

    def _compare_replicas(self, deadline_us: int) -> None:
        if not self._wait(deadline_us, self.operations.is_whole):
            self._stuck("not every log has the members that it should have")
        elif not self._wait(
            deadline_us + flow_control_us(self.operations, self.nodes, self.plan),
            lambda: replicas_agree(self.operations),
        ):
            self._stuck("replicas did not catch up")
        elif not self._wait(deadline_us, self._deleted_are_gone):
            self._stuck("a deleted topic still has replicas")
        for log_id in self.operations.log_ids:
            compacted = log_id in self.watch.compacted
            problems = check_logs(whole_logs(self.nodes, log_id, compacted=compacted))
            problems += self.watch.check_tables(self.nodes, log_id)
            self.report.check(problems + check_states(self.nodes, log_id))
        if self.event_writer is not None:
            self._check_events(self.event_writer)

    def _check_events(self, writer: EventWriter) -> None:
        logs = whole_logs(self.nodes, self.events.log_ids[0])
        ends = {who: log[-1][0] if log else 0 for who, log in logs.items()}
        # On a disk that damages data, a log may end earlier, and no reader may have noticed yet.
        # `keeps_settled` is set on the nodes with such a disk.
        bad = {f"node {node.number}" for node in self.nodes if node.keeps_settled}
        stored = {
            who: stored_events(log)
            for who, log in logs.items()
            if ends[who] == max(ends.values()) or who not in bad
        }
        self.report.counts["events"] = sum(len(stream.values) for stream in writer.streams)
        self.report.counts["events_stored"] = min(map(len, stored.values()), default=0)
        self.report.check([f"lost_event: {what}" for what in lost_event(writer.streams, stored)])

    def _deleted_are_gone(self) -> bool:
        present = {log_id for node in self.nodes for log_id, _ in node.partitions()}
        return not present & self.watch.deleted


def run_seed(seed: int, plan: Plan | None = None) -> Report:
    """Run one seed to its end."""
    return Simulation(seed, plan).run()
