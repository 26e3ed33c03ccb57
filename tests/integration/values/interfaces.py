"""An embedded engine with its HTTP routes and the command line, all in the test's process."""

import asyncio
import io
import socket
from contextlib import asynccontextmanager, nullcontext, redirect_stderr, redirect_stdout
from itertools import count
from unittest.mock import patch

from aegis_cluster import StreamingEngine
from aegis_cluster.cli import connection
from aegis_cluster.cli.app import run
from aegis_cluster.cli.topics import publish
from aegis_cluster.event import EventStore
from aegis_cluster.http.ui.local import dashboard
from tests.http.users import Visitor


class Borrowed(nullcontext):
    """An engine that a command can neither open nor close."""

    def __getattr__(self, name):
        return getattr(self.enter_result, name)


class EmbeddedInterfaces:
    def __init__(self, engine, visitor, folder):
        self.engine, self.visitor, self.folder = engine, visitor, folder
        self.numbers, self.schema_ids = count(1), count(1)
        self.store = EventStore(engine, partitions=1)

    async def topic(self):
        name = f"t{next(self.numbers)}"
        await self.engine.create_topic(name, partitions=1)
        return name

    async def http(self, line, body=None):
        answer = await self.visitor(line, body)
        assert answer.status == 200, answer.text
        return answer

    async def aegis(self, *words):
        """Run a command on this engine, and return what it prints."""
        loop, errors = asyncio.get_running_loop(), io.StringIO()
        printed = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
        with (
            patch.object(connection, "connect", lambda *_: Borrowed(self.engine)),
            patch.object(publish, "connect", lambda *_: Borrowed(self.engine)),
            patch(
                "asyncio.run", lambda work: asyncio.run_coroutine_threadsafe(work, loop).result()
            ),
            redirect_stdout(printed),
            redirect_stderr(errors),
        ):
            code = await asyncio.to_thread(run, list(map(str, words)))
        assert code == 0, errors.getvalue()
        return printed.buffer.getvalue()


@asynccontextmanager
async def opened(folder):
    async with StreamingEngine.open(folder / "data", durability="memory") as engine:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = listener.getsockname()
            async with dashboard(engine, listener) as link:
                yield EmbeddedInterfaces(
                    engine, Visitor(address, f"Bearer {link.partition('=')[2]}"), folder
                )
