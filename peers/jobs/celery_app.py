"""The module that Celery's workers run. As a program, it sends a number of jobs."""

import os
import sys

from celery import Celery

from peers.jobs.marks import mark

app = Celery(broker=os.environ["JOB_BROKER"])
app.conf.update(
    task_ignore_result=True,
    task_serializer="msgpack",
    accept_content=["msgpack"],
    worker_prefetch_multiplier=128,
    worker_disable_rate_limits=True,
    worker_enable_remote_control=False,
)
job = app.task(mark, name="job")

if __name__ == "__main__":
    with app.producer_or_acquire() as producer:
        for number in range(int(sys.argv[1])):
            job.apply_async((number,), producer=producer)
