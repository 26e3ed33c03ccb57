"""Lets one case run against the async classes and against the blocking ones."""

import asyncio
import inspect
from contextlib import ExitStack
from itertools import count

import aegis_cluster
from aegis_cluster import cdc, event, stream, sync
from tests.waiting import WAIT_MAX_S, wait_until

_numbers = count()


class Form:
    """An open engine, and a way to call it. A case is written as blocking code."""

    def __init__(self, directory):
        self.directory = directory
        self.blocks = ExitStack()
        """Closed at the end of each case."""

    def name(self):
        return f"name-{next(_numbers)}"

    def path(self):
        return str(self.directory / f"{self.name()}.db")

    def topic(self, *payloads):
        name = self.name()
        self.call(self.engine.create_topic, name, partitions=1)
        if payloads:
            self.call(self.engine.publish_many, name, payloads)
        return name

    def messages(self, topic):
        return sorted(
            self.call(self.engine.history, topic, 100), key=lambda message: message.offset
        )

    def payloads(self, topic):
        return [message.payload for message in self.messages(topic)]

    def store(self, **options):
        return self.EventStore(self.engine, self.name(), partitions=1, **options)

    def poll(self, reader, wanted):
        messages = []
        while len(messages) < wanted:
            polled = self.call(reader.poll, wanted - len(messages), WAIT_MAX_S)
            assert polled
            messages += polled
        return messages


class Async(Form):
    modules = (aegis_cluster, event, cdc, stream)

    def __getattr__(self, name):
        return next(getattr(module, name) for module in self.modules if hasattr(module, name))

    def open(self, stack):
        self._runner = stack.enter_context(asyncio.Runner())
        self.engine = self.enter(self.StreamingEngine.open(self.directory / "log"), stack)

    def call(self, function, *arguments, then=lambda: None, **keywords):
        """`then` runs between the call and its `await`, as in a program that gathers calls."""

        async def work():
            result = function(*arguments, **keywords)
            then()
            return await result if inspect.isawaitable(result) else result

        return self._runner.run(work())

    def enter(self, manager, stack=None):
        entered = self.call(manager.__aenter__)
        (stack or self.blocks).push(lambda *raised: self.call(manager.__aexit__, *raised))
        return entered

    def next(self, iterator):
        return self.call(anext, iterator)

    def until(self, condition):
        async def wait():
            async with asyncio.timeout(WAIT_MAX_S):
                while not condition():  # noqa: ASYNC110 - threads may fulfil it
                    await asyncio.sleep(0.002)

        self.call(wait)


class Blocking(Form):
    def __getattr__(self, name):
        return getattr(sync, name)

    def open(self, stack):
        self.engine = stack.enter_context(sync.StreamingEngine.open(self.directory / "log"))

    def call(self, function, *arguments, then=lambda: None, **keywords):
        result = function(*arguments, **keywords)
        then()
        return result

    def enter(self, manager, stack=None):
        return (stack or self.blocks).enter_context(manager)

    def next(self, iterator):
        return next(iterator)

    def until(self, condition):
        wait_until(condition, "a case's condition")
