"""A shop in two versions, whose payment provider is a SQLite file that knows idempotency keys."""

import os
import sqlite3
import time
from contextlib import closing

from aegis_cluster import TaskQueue

tasks = TaskQueue("orders", concurrency=20, max_deliveries=100, ack_timeout="5s", retry_delay=0.1)
IS_NEW = os.environ.get("SHOP_VERSION") == "2"


def charge(order: int) -> int:
    step = tasks.current_step
    payment = time.time_ns()
    with closing(sqlite3.connect("provider.db", timeout=60)) as db, db:
        db.execute("PRAGMA synchronous = OFF")
        db.execute("INSERT INTO calls VALUES (?, ?)", (order, step.idempotency_key))
    step.publish("payments", {"order": order, "payment": payment})
    return payment


@tasks.task
def print_label(item: int, address: str) -> str:
    return f"{item} to {address}"


@tasks.workflow
async def checkout(order: int) -> tuple[int, list[str]]:
    job = tasks.current_job
    if IS_NEW:
        if job.changed("check"):
            await job.step("check", abs, order)
        payment = await job.step("pay", charge, order, renamed_from="charge")
    else:
        payment = await job.step("charge", charge, order)
    await job.sleep("cooling-off", "5s")
    address = await job.wait_for("address", timeout="1h", type=str)
    labels = [await job.spawn(f"label-{item}", print_label, item, address) for item in (1, 2)]
    return payment, await job.join(labels)
