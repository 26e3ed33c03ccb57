"""Deployments without a cluster: the real plan, migration, fill and tasks, with topics in lists.

It takes the place of `DeploymentCluster` where thousands of deployments are tried. Topics have one
partition.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from types import SimpleNamespace

from aegis_cluster import Message
from aegis_cluster.stream import StreamProcessor
from aegis_cluster.stream.deployments.decisions import DeploymentStatus
from aegis_cluster.stream.deployments.deployment import Deployment
from aegis_cluster.stream.deployments.plan import DeploymentComparison
from aegis_cluster.stream.runtime.commit_cycle import CommitCycle
from aegis_cluster.stream.runtime.fill import BackfillTask
from aegis_cluster.stream.runtime.task import Task
from aegis_cluster.stream.stores.state import MemoryStore
from aegis_cluster.testing.topology import TopologyTestDriver, _InputBatch


class MemoryShop:
    def __init__(self):
        self.topics, self.stores = defaultdict(list), defaultdict(MemoryStore)
        self.offsets = defaultdict(int)
        """How far the application has read each partition."""
        self.deployment = Deployment(0, is_deployed=True)

    def app(self, **settings):
        return StreamProcessor(None, "app", **settings)

    def have_topic(self, topic):
        self.topics.setdefault(topic, [])

    def publish(self, topic, value, key):
        self.topics[topic].append(Message(key, value))

    def payloads(self, topic):
        return [message.payload for message in self.topics[topic]]

    def plan(self, app):
        read = frozenset(t for t in app.topology.source_topics if self.offsets[t, 0])
        self.planned = DeploymentComparison(
            app.topology, app.settings, self.deployment, DeploymentStatus(read)
        )
        return self.planned.plan

    def refusal(self, _app, _words):
        return " ".join(self.planned.plan.refusals)

    def process(self, app):
        """Run what was planned last. Returns its tables and aggregates."""
        before, self.deployment = self.deployment, self.planned.deployment
        worker = Worker(self, app, self.planned.topology)
        is_new = self.deployment.generation != before.generation
        for topic in sorted(self.deployment.sources, key=lambda t: t not in self.deployment.tables):
            if is_new and topic in self.deployment.fill.topics:
                worker.fill(topic, self.topics[topic][: self.offsets[topic, 0]])
            worker.pipe_many(topic, self.topics[topic][self.offsets[topic, 0] :])
        for topic in app.topology.sink_topics:
            self.topics[topic] += worker.read(topic)
        return worker.range()


class Worker(TopologyTestDriver):
    """Goes on from the stores and offsets of the workers before it."""

    def __init__(self, shop, app, topology):
        self._shop = shop
        dead = app.dead_letter_topic
        known = {"settings": app.settings, "application_id": "app", "dead_letter_topic": dead}
        super().__init__(SimpleNamespace(topology=topology, **known))
        self._ends = shop.offsets

    def _task(self, topic, partition, kind=Task):
        return kind(
            self._topology,
            topic,
            partition,
            self._shop.stores[topic] if self._topology.stateful(topic) else MemoryStore(),
            writers=self._layout.writers(topic),
            ordered=self._layout.ordered,
            deployment=self._shop.deployment,
        )

    def fill(self, topic, messages):
        """Each half is filled by a task of its own, as after a crash."""
        self._collect(self._tasks[topic, 0])
        half = len(messages) // 2
        for left in (range(half), range(half, len(messages))):
            task = self._task(topic, 0, partial(BackfillTask, range(left.start, len(messages))))
            keys, values = ([getattr(messages[n], f) for n in left] for f in ("key", "payload"))
            batch = _InputBatch([*left], [0] * len(left), keys, values)
            self._drive(task.process(batch, 0))
            self._collect(task, batch)
            self._drive(
                task.fill([], range(left.stop, len(messages)), CommitCycle(self._layout, None))
            )
            self._collect(task)
        self._tasks[topic, 0] = self._task(topic, 0)
        self._run()
