"""A simulated cluster with keys: each program has the key that is named as the program is."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager

from aegis_cluster import StreamingEngine
from aegis_cluster.client.admin.acls import change_rules, set_mode
from aegis_cluster.security.acl.model import (
    CLUSTER_NAME,
    Effect,
    Kind,
    Mode,
    Operation,
    Rule,
    name_and_pattern,
    principal_of,
)
from aegis_cluster.testing import simulated
from chaos.users import Users


def allow(user, operations, kind, name=CLUSTER_NAME, effect=Effect.ALLOW):
    """Return rules, such as `allow("ann", "read write", "topic", "orders*")`."""
    return [
        Rule(principal_of(user), effect, Operation(operation), Kind(kind), *name_and_pattern(name))
        for operation in operations.split()
    ]


def deny(user, operations, kind, name=CLUSTER_NAME):
    return allow(user, operations, kind, name, Effect.DENY)


def everything(user):
    kinds = ("topic", "group", "queue", "transactional_id", "subject")
    rules = [rule for kind in kinds for rule in allow(user, "all", kind, "*")]
    return rules + allow(user, "all", "cluster")


class Keyed(Users):
    def start(self, user, work):
        """Start `work(engine)` in a program of this user. Returns its task."""

        async def main():
            async with StreamingEngine.connect(self.world.bootstrap) as engine:
                return await work(engine)

        return self.world.program(user).start(main())

    def finish(self, task, timeout=300):
        async def wait():
            while not task.done():  # noqa: ASYNC110 - the task is of another process
                await asyncio.sleep(0.05)

        self.world.run(wait(), timeout=timeout)
        return task.result()

    def run(self, user, work):
        return self.finish(self.start(user, work))

    def sleep(self, seconds):
        self.world.run(asyncio.sleep(seconds))

    def change(self, added=(), removed=(), user="admin"):
        self.run(user, lambda e: change_rules(e.cluster, added, removed, e.deadline(None)))

    def set_mode(self, mode, user="admin"):
        self.run(user, lambda e: set_mode(e.cluster, mode, e.deadline(None)))

    def enforce(self, rules=()):
        self.change(everything("admin"))
        self.set_mode(Mode.ENFORCE)
        self.change(rules)

    def topics(self, *names, **config):
        async def create(engine):
            for name in names:
                await engine.create_topic(name, **config)

        self.run("admin", create)

    @property
    def shards(self):
        return [
            p.shard for node in self.world.nodes for p in node._processes if p.shard is not None
        ]


@contextmanager
def keyed(seed=0, **options):
    cluster = Keyed()
    with cluster.with_keys(), simulated(seed, **options) as cluster.world:
        yield cluster
