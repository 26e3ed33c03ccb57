"""A program that is monkey patched. Its arguments: `open` or `connect`, and the location."""

# ruff: noqa: E402
from gevent import monkey

monkey.patch_all()

import asyncio
import os
import signal
import sys
import threading

import gevent
from django.conf import settings
from django.db import connection

from aegis_cluster.sync import StreamingEngine

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
how, location = sys.argv[1:]
engine = getattr(StreamingEngine, how)(location, request_timeout=120).start()
engine.create_topic("orders")


def order(number):
    engine.publish("orders", number)
    connection.cursor().execute("SELECT 1")
    connection.close()


gevent.joinall([gevent.spawn(order, number) for number in range(20)], raise_error=True)
asyncio.run(asyncio.sleep(0.01))

# The parent's loop has work at the fork, which only the parent may do.
ran = threading.Event()
engine._portal.loop.thread.loop.call_soon_threadsafe(ran.set)
if not (child := os.fork()):
    if how == "connect":
        order(20)
    sys.exit(ran.wait(0.5))
assert os.waitpid(child, 0)[1] == 0
ran.wait()
if how == "open":
    order(20)

with engine.subscribe("orders", group="billing", start="earliest") as orders:
    assert sorted(next(orders).payload for _ in range(21)) == list(range(21))

attempts = []


def handle(job):
    connection.cursor().execute("SELECT 1")
    try:
        threading.Event().wait()  # until its time limit
    finally:
        attempts.append(job.payload)
        jobs.stop()


with engine.persistent_subscription("orders", "jobs", start="earliest") as jobs:
    jobs.run(handle, time_limit=0.5)
assert attempts

try:
    engine._portal.loop.thread.loop.call_soon_threadsafe(signal.raise_signal, signal.SIGINT)
    threading.Event().wait()
except KeyboardInterrupt:
    order(21)

producer = engine.producer(linger="1m")
producer.post("orders", 22)
gevent.get_hub().loop.run_callback(signal.raise_signal, signal.SIGTERM)
threading.Event().wait()
