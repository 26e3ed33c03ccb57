"""The module that Celery's workers run. As a program, it is their client, and prints a figure.

python -m tools.benchmarks.jobs.celery_app send COUNT   # calls a second
python -m tools.benchmarks.jobs.celery_app ask SECONDS  # the median time to a result, in µs
"""

import os
import statistics
import sys
import time

from celery import Celery

from tools.benchmarks.jobs.marks import mark

BROKER = os.environ["JOB_BROKER"]
BACKEND = os.environ.get("JOB_BACKEND")

app = Celery(broker=BROKER, backend=BACKEND)
app.conf.update(
    task_ignore_result=not BACKEND,
    task_serializer="msgpack",
    result_serializer="msgpack",
    accept_content=["msgpack"],
    worker_prefetch_multiplier=128,
    worker_disable_rate_limits=True,
    worker_enable_remote_control=False,
)
if BROKER.startswith("aegis:"):
    app.conf.broker_transport = "aegis_cluster.integrations.celery:Transport"
job = app.task(mark, name="job")


def send(count: float) -> float:
    with app.producer_or_acquire() as producer:
        job.apply_async((0,), producer=producer)  # it connects
        begun = time.perf_counter()
        for number in range(1, round(count)):
            job.apply_async((number,), producer=producer)
        return (count - 1) / (time.perf_counter() - begun)


def ask(seconds: float) -> float:
    def once() -> float:
        begun = time.perf_counter()
        if job.delay(0).get(timeout=100) != 0:
            raise ValueError("The result is wrong.")
        return time.perf_counter() - begun

    once()  # it waits for the worker's start
    until = time.perf_counter() + seconds
    times = [once()]
    while time.perf_counter() < until:
        times.append(once())
    return statistics.median(times) * 1e6


if __name__ == "__main__":
    sys.stdout.write(str({"send": send, "ask": ask}[sys.argv[1]](float(sys.argv[2]))))
