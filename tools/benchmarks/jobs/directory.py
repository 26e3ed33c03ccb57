"""Celery on a directory, which Celery's own processes serve."""

from __future__ import annotations

import shutil
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from aegis_cluster import Message, StreamingEngine
from aegis_cluster.errors import ConfigError
from aegis_cluster.versions import PROGRAM
from tools.benchmarks.jobs import celery_programs, workers
from tools.benchmarks.jobs.celery_programs import JOBS, POOLS, SENT, client
from tools.benchmarks.system import RATE, check

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from tools.benchmarks.system import Figures, Work

TOPIC = "celery.celery"


def prepare() -> str:
    celery_programs.libraries()
    return f"Aegis Cluster {PROGRAM}, Celery {celery_programs.VERSION}"


@asynccontextmanager
async def running(place: Path, *, synced: bool) -> AsyncIterator[Path]:
    if not synced:
        raise ConfigError("A shared directory always syncs.")
    yield place / "data"


@asynccontextmanager
async def broker(directory: Path, seconds: float) -> Work:
    """The jobs are sent once. Each turn gets a copy of their messages, because sending is slow."""
    count = round(JOBS * seconds / 2)
    variables = celery_programs.variables(f"aegis://{directory}")
    await client("send", count, variables)
    async with StreamingEngine.connect(directory) as engine:
        sent = await engine.history(TOPIC, count)
    check("messages", len(sent), count)

    async def is_empty() -> bool:
        async with StreamingEngine.connect(directory) as engine:
            return not any((await engine.persistent_subscription(TOPIC, "celery").lag()).values())

    async def rate(pool: str) -> float:
        shutil.rmtree(directory)
        async with StreamingEngine.connect(directory) as engine:
            await engine.create_topic(TOPIC)
            producer = engine.producer(batch_size="1KB")  # as they were sent, one by one
            async with producer:
                for sent_task in sent:
                    await producer.send(
                        TOPIC, Message(payload=sent_task.payload, headers=sent_task.headers)
                    )
        commands = celery_programs.workers(pool)
        return await workers.work_off(directory.parent, commands, variables, count, is_empty)

    async def turn() -> Figures:
        calls = await client("send", SENT * seconds, variables)
        return {RATE: max([await rate(pool) for pool in POOLS]), "sent": calls}

    yield turn
