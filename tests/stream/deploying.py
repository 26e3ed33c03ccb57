"""Helpers that the tests of deployments and resets share: a simulated node, and processors that
finish."""

from __future__ import annotations

import asyncio
import re
from ast import literal_eval
from contextlib import contextmanager

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.message import from_ms
from aegis_cluster.stream import StreamProcessor, Sum, TopologyChanged
from chaos.application.cluster import Cluster


class DeploymentCluster(Cluster):
    """Has the topics `orders`, `customers`, `out` and `more`. All calls block."""

    def app(self, name="app", **settings):
        return StreamProcessor(None, name, state_dir=self.directory, **settings)

    def totals(self, *, rekeyed=False, step="totals", **settings):
        orders = self.app(**settings).source("orders")
        orders = orders.key_by("customer") if rekeyed else orders
        return orders.aggregate(Sum("total"), name=step).sink("out")

    def order(self, *totals, second=None):
        time = None if second is None else from_ms(second * 1_000)
        for total in totals:
            value = {"customer": "ann", "total": total}
            self.run(self.engine.publish("orders", value, key="ann", timestamp=time))

    def have_topic(self, topic):
        self.run(self.engine.create_topic(topic, partitions=1, exist_ok=True))

    def publish(self, topic, value, key):
        self.run(self.engine.publish(topic, value, key=key))

    def start(self, app):
        return self.run(app.start(self.engine))

    def plan(self, app):
        return self.run(app.plan(self.engine))

    def actions(self, app):
        return {step.name: step.action for step in self.plan(app).steps}

    def process(self, app):
        """Run a processor until it has nothing to do. Returns its tables and aggregates."""
        return self.run(processed(self.engine, app))

    def refusal(self, app, words, kind=TopologyChanged):
        """Return the error of a start, which the plan has to foretell."""
        refusals = self.plan(app).refusals
        with pytest.raises(kind, match=words) as caught:
            self.process(app)
        assert refusals
        assert all(refusal in str(caught.value) for refusal in refusals)
        return str(caught.value)

    def follow(self, error, which=0):
        """Run one of the commands in an error."""
        command = re.findall(r"`aegis ([^`]+)`", error)[which]
        self.aegis(f"{command} --yes")

    def expire(self, topic):
        self.aegis(f"topic alter {topic} --retention 1s")
        self.until("all has expired", lambda: not self.records(topic))
        self.aegis(f"topic alter {topic} --retention unlimited")

    def as_user(self, name, work):
        async def connected():
            async with StreamingEngine.connect(self.bootstrap) as engine:
                return await work(engine)

        return self.run(connected(), self.world.program(name))

    def forget_topology(self):
        """Leave only the topics that release 0.3 has."""
        for topic in self.topics():
            if ".__" in topic:
                self.run(self.engine.delete_topic(topic))


async def processed(engine, app):
    async with await app.start(engine) as running:
        seen = None
        while seen != (seen := (running.stats.tasks, running.stats.processed, running.totals)):  # noqa: ASYNC110 - in simulated time
            await asyncio.sleep(0.7)
        return await running.range()


def advised(error):
    """Return the exemptions that an error asks for."""
    found = {"drop": {}, "partial": {}, "keep": {}}
    for key, text in re.findall(r"(drop|partial|keep)=(\[.*?\]|\{.*?\})(?! instead)", error):
        names = literal_eval(text)
        found[key] |= names if isinstance(names, dict) else dict.fromkeys(names, "")
    return found


@contextmanager
def opened_shop(directory, seed=0, partitions=1, nodes=1):
    shop = DeploymentCluster()
    shop.directory = directory
    with shop.running(seed, nodes):
        for topic in ("orders", "customers", "out", "more"):
            count = partitions if topic == "orders" else 1
            shop.run(shop.engine.create_topic(topic, partitions=count))
        yield shop
