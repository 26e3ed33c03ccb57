"""The module that `aegis worker` runs."""

from __future__ import annotations

import os

from aegis_cluster import LeasedMessage, Worker
from tools.benchmarks.jobs.marks import mark


async def in_loop(job: LeasedMessage) -> int:
    return mark(job.payload)


def in_thread(job: LeasedMessage) -> int:
    return mark(job.payload)


async_jobs = Worker(os.environ["JOB_TOPIC"], "workers", in_loop, concurrency=20)
plain_jobs = Worker(os.environ["JOB_TOPIC"], "workers", in_thread, concurrency=20)
