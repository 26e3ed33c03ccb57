"""Celery on one Redis that syncs each write before it answers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tools.benchmarks.jobs import redis

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

prepare = redis.prepare


def running(place: Path, *, synced: bool) -> AbstractAsyncContextManager[redis.Redis]:
    when = "always" if synced else "no"
    return redis.running(place, ("--appendonly", "yes", "--appendfsync", when, "--dir", str(place)))
