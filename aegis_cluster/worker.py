"""Declares a worker without an engine, so that `aegis worker` can run it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import fields
from functools import partial
from typing import TYPE_CHECKING, Any

from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import check_names
from aegis_cluster.client.started import Started
from aegis_cluster.client.subscriptions.handlers import check_handler
from aegis_cluster.client.subscriptions.persistent import PersistentConfig, _MessageInThread
from aegis_cluster.client.subscriptions.runner import RunConfig

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine


class Worker:
    """A queue with its handler: `jobs = Worker("mails", "senders", send, concurrency=20)`.

    Options are those of `engine.persistent_subscription` and of its `run`. Raises `ConfigError` and
    `Misuse` for wrong ones.
    """

    def __init__(
        self, topic: str, name: str, handler: Callable[[Any], object], **options: Any
    ) -> None:
        self.topic = arguments.name(topic)
        self.name = arguments.name(name, "name")
        check_handler(handler)
        self.handler = handler
        of_run = [item.name for item in fields(RunConfig)]
        check_names(options, [*of_run, "type", *(item.name for item in fields(PersistentConfig))])
        self._of_run = {name: options.pop(name) for name in of_run if name in options}
        self._of_queue = options
        RunConfig(**self._of_run)
        PersistentConfig(**{name: options[name] for name in options if name != "type"})

    def __repr__(self) -> str:
        return f"<Worker {self.name} of {self.topic}>"

    async def run(self, engine: StreamingEngine) -> None:
        """Open the queue, and handle its messages; see `PersistentSubscription.run`."""
        engine = arguments.engine(engine, "Worker")
        async with engine.persistent_subscription(self.topic, self.name, **self._of_queue) as jobs:
            await jobs.run(self.handler, **self._of_run)

    @asynccontextmanager
    async def _in_background(self, engine: StreamingEngine) -> AsyncIterator[Started]:
        async with engine.persistent_subscription(self.topic, self.name, **self._of_queue) as jobs:
            # Not `run`, which would keep SIGTERM from the rest of the application.
            run = partial(jobs._run, self.handler, RunConfig(**self._of_run), _MessageInThread)
            yield Started(run, jobs.healthy, jobs.stop, jobs)
