"""The table of what can happen to the application.

An event begins when all results are right. After it come new orders, and then the rule. It takes
its own random numbers, so it does the same in a shorter sequence.
"""

from __future__ import annotations

import shutil
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.admin.replication import replicate_all
from chaos.application.features.capture import DATABASE
from chaos.application.features.processors import STATE, Processor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from random import Random

    from chaos.application.application import Application
    from chaos.application.shop import Order

HOUR_S: Final = 3_600

# ---- programs


def kill(app: Application, rng: Random) -> None:
    """Each program is killed at its work, and a single node too: to its clients, that is the
    takeover of a shared directory."""
    others = [feature for feature in app.features if feature not in app.writers]
    app.place_orders()
    for feature in rng.sample(others, len(others)):
        app.cluster.sleep(rng.uniform(0, 0.4 / len(others)))
        feature.kill()
        feature.start()
    if len(app.cluster.nodes) == 1:
        app.cluster.nodes[0].kill()
        app.cluster.nodes[0].start()
    app.store_orders()
    for feature in app.writers:
        feature.kill()
        feature.start()


def new_machine(app: Application, rng: Random) -> None:
    """The programs start again without the state files of processors."""
    with app.stopped(app.features):
        _remove_state_files(app)


def _remove_state_files(app: Application) -> None:
    shutil.rmtree(app.shop.directory / STATE, ignore_errors=True)


def new_version(app: Application, rng: Random) -> None:
    with app.stopped(app.features):
        app.shop.version += 1
        for feature in app.features:
            feature.upgrade()


def reset(app: Application, rng: Random) -> None:
    with app.stopped(app.readers):
        for feature in app.readers:
            if isinstance(feature, Processor) and rng.random() < 0.5:
                feature.reset_state()
            else:
                feature.reset()


def migration(app: Application, rng: Random) -> None:
    if app.has("database"):
        column = f"added_{len(app.events)} NOT NULL DEFAULT 0"
        app.shop.sql(DATABASE, f"ALTER TABLE orders ADD COLUMN {column}")


def acls(app: Application, rng: Random) -> None:
    """The ACLs that the features have had from the beginning are enforced."""
    app.cluster.aegis("acl add --user admin --admin")
    with app.stopped(rng.choice(([], app.features))):
        app.cluster.aegis("acl enable")


# ---- topics


def retention(app: Application, rng: Random) -> None:
    """All inputs so far expire."""
    cluster, topics = app.cluster, sorted({feature.source for feature in app.features} - {""})
    for topic in topics:
        cluster.aegis(f"topic alter {topic} --retention 1s")
    cluster.until("all has expired", lambda: not any(map(cluster.records, topics)))
    for topic in topics:
        cluster.aegis(f"topic alter {topic} --retention unlimited")
        app.shop.deleted[topic] = {*app.shop.placed}


def absence(app: Application, rng: Random) -> None:
    """The readers are away for longer than the retention. A queue would hold that back."""
    with app.stopped(reader for reader in app.readers if not reader.holds_its_source):
        app.store_orders()
        app.judge()
        retention(app, rng)


def compaction(app: Application, rng: Random) -> None:
    """Hours pass, in which tables and changelogs are compacted. Then processors need these."""
    cluster, old = app.cluster, {order.customer for order in app.shop.placed}

    def is_compacted() -> bool:
        rows = cluster.records("customers") if app.has("producer") else []
        return not any(row.key in old and row.payload == "unknown" for row in rows)

    for _ in range(2):  # the first orders end the old segments
        cluster.skip(2 * HOUR_S)
        cluster.sleep(1)
        app.store_orders()
        app.judge()
    cluster.until("replaced rows are removed", is_compacted)
    new_machine(app, rng)


def more_partitions(app: Application, rng: Random) -> None:
    cluster = app.cluster
    with app.stopped(rng.choice(([], app.features))):
        for topic in sorted({feature.source for feature in app.features} & {"orders", "reminders"}):
            count = cluster.run(cluster.engine.describe_topic(topic)).partitions
            cluster.aegis(f"topic alter {topic} --partitions {count + 1}")


def topic_made_again(app: Application, rng: Random) -> None:
    if app.has("producer"):
        with app.stopped(rng.choice(([], app.features))):
            app.cluster.aegis("topic delete orders --yes")
            app.cluster.aegis(f"topic create orders --partitions {rng.choice((1, 2, 2))}")
        app.shop.deleted["orders"] = {*app.shop.placed}


def store_made_again(app: Application, rng: Random) -> None:
    """The programs create the store at its first use."""
    if app.has("events"):
        with app.stopped(app.features):
            app.cluster.aegis("topic delete events --yes")
            app.shop.deleted["events"] = {*app.shop.placed}
            for writer in app.writers:
                if writer.source == "events":
                    writer.start_anew()


def feed_made_again(app: Application, rng: Random) -> None:
    """The connector creates the feed, and reads all tables again."""
    cluster = app.cluster
    if app.has("feed"):
        with app.stopped(app.readers):
            with app.stopped(app.suppliers):
                cluster.aegis("topic delete shop --yes")
            cluster.until("the feed is back", lambda: "shop" in cluster.topics())


# ---- the cluster


def growth(app: Application, rng: Random) -> None:
    """Two nodes are added under load, and the topics get three replicas, as by `up --from`."""
    app.place_orders()
    for _ in range(2):
        app.cluster.add_node()
    cluster = app.cluster
    cluster.until("all nodes have joined", cluster.is_whole)
    cluster.run(replicate_all(cluster.engine.cluster, 3, 60, lambda *_: None))


def failover(app: Application, rng: Random) -> None:
    """A leader loses its power under load, and comes back."""
    _have_three_nodes(app, rng)
    node = rng.choice([node for node in app.cluster.nodes if node.leads_something])
    app.place_orders()
    app.cluster.sleep(rng.uniform(0, 0.2))
    node.lose_power()
    app.cluster.sleep(rng.uniform(0.5, 2))
    node.start()


def restore(app: Application, rng: Random) -> None:
    """A backup is taken while readers work, and restored after more orders. Local files stay."""
    cluster = app.cluster
    cluster.aegis("acl add --user backup --backup")
    app.store_orders()
    archive = cluster.back_up("backup")
    later = app.store_orders()
    app.judge()
    with _going_back(app, rng, later):
        cluster.restore(archive, nodes=rng.choice((1, 1, 3)))


def recovery(app: Application, rng: Random, *, keeps_state_files: bool = True) -> None:
    """One node misses some orders. Then all others are lost, and the cluster goes on from it."""
    cluster = app.cluster
    _have_three_nodes(app, rng)
    _replicate(app, len(cluster.nodes))  # so that the survivor has every partition
    survivor, *lost = rng.sample(cluster.nodes, len(cluster.nodes))
    with app.stopped(app.features):  # or they may not have heard of new nodes yet
        survivor.kill()
    later = app.store_orders()
    app.judge()
    with _going_back(app, rng, later):
        for node in lost:
            node.destroy("it is lost")
        survivor.start()
        cluster.aegis("cluster recover --yes")
        if not keeps_state_files:
            _remove_state_files(app)


@contextmanager
def _going_back(app: Application, rng: Random, lost: list[Order]) -> Iterator[None]:
    """Stop all programs while the cluster loses orders. The readers start again at once, or when
    the logs have grown past their old ends."""
    with app.stopped(app.readers):
        with app.stopped(app.suppliers):
            yield
            app.shop.undone.update(lost)
        for _ in range(rng.choice((0, 2))):
            app.store_orders()


def _have_three_nodes(app: Application, rng: Random) -> None:
    if len(app.cluster.nodes) < 3:
        growth(app, rng)
        app.judge()


def _replicate(app: Application, replicas: int) -> None:
    cluster = app.cluster
    cluster.until("all nodes have joined", cluster.is_whole)
    for topic in cluster.topics():
        cluster.run(cluster.engine.alter_topic(topic, replication_factor=replicas))
    cluster.sleep(1)
    cluster.until("all replicas are copied", cluster.is_whole)


EVENTS: Final[dict[str, Callable[[Application, Random], None]]] = {
    "kill": kill,
    "new_machine": new_machine,
    "new_version": new_version,
    "reset": reset,
    "migration": migration,
    "acls": acls,
    "retention": retention,
    "absence": absence,
    "compaction": compaction,
    "more_partitions": more_partitions,
    "topic_made_again": topic_made_again,
    "store_made_again": store_made_again,
    "feed_made_again": feed_made_again,
    "growth": growth,
    "failover": failover,
    "restore": restore,
    "recovery": recovery,
    "recovery_without_state_files": partial(recovery, keeps_state_files=False),
}
