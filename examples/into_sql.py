"""Sums up sales in a SQL database. Each message counts exactly once, whatever is killed when.

    python into_sql.py

Use it for results that go to a database with transactions. The sums and a checkpoint are committed
together. So a message that is delivered again, after a crash or a rebalance, is skipped, and a
worker stops if a restore has taken counted messages out of the topic. Several workers can run.
"""

import sqlite3
from contextlib import closing

from aegis_cluster import Checkpoint, MessageBatch
from aegis_cluster.sync import StreamingEngine, Subscriber

SCHEMA = """
CREATE TABLE IF NOT EXISTS sums (shop TEXT PRIMARY KEY, amount INTEGER);
CREATE TABLE IF NOT EXISTS counted (part INTEGER PRIMARY KEY, checkpoint TEXT);
"""
ADD = "INSERT INTO sums VALUES (:shop, :amount) ON CONFLICT DO UPDATE SET amount = amount + :amount"


def count(db: sqlite3.Connection, batch: MessageBatch, after: Checkpoint) -> None:
    """Add the messages of a batch that were not counted yet, and note how far they go."""
    with db:  # all of this is committed, or nothing
        db.execute("BEGIN IMMEDIATE")  # PostgreSQL: LOCK TABLE counted IN EXCLUSIVE MODE
        part = batch.partition
        found = db.execute("SELECT checkpoint FROM counted WHERE part = ?", [part]).fetchone()
        first = Checkpoint.of(found[0]).offsets[part] if found else 0
        new = [sale for at, sale in zip(batch.offsets, batch.values, strict=True) if at >= first]
        if new and part in after.offsets:  # otherwise another worker has the partition now
            db.executemany(ADD, new)
            db.execute("REPLACE INTO counted VALUES (?, ?)", (part, str(after.only([part]))))


def resume(subscriber: Subscriber) -> None:
    """Continue newly assigned partitions at their checkpoints. This runs in its own thread."""
    with closing(sqlite3.connect("sales.db", timeout=60)) as db:
        for (checkpoint,) in db.execute("SELECT checkpoint FROM counted").fetchall():
            subscriber.seek_checkpoint(checkpoint)


def main() -> None:
    db = sqlite3.connect("sales.db", timeout=60)
    db.executescript(SCHEMA)
    with StreamingEngine.open("./sales-log") as engine:
        engine.create_topic("sales", partitions=2, exist_ok=True)
        sales = [{"shop": shop, "amount": 5} for shop in ("Oslo", "Rome") * 50]
        engine.publish_many("sales", sales, keys=[sale["shop"] for sale in sales])

        subscriber = engine.subscribe("sales", group="sums")
        subscriber.on_assigned = lambda _: resume(subscriber)
        with subscriber:
            while batch := subscriber.poll_batch(timeout=2):
                count(db, batch, subscriber.checkpoint)
    for shop, amount in db.execute("SELECT * FROM sums ORDER BY shop"):
        print(shop, amount)
    db.close()


if __name__ == "__main__":
    main()
