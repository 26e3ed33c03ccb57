"""Forks a user of a shared directory for each socket that it is sent, which spares their imports.

A user does what the test tells it through that socket, and answers in JSON. Each time that it opens
the directory, it takes a lease, joins a group and begins a transaction, all under a new name. None
of them ends by its time limit during a test.
"""

import asyncio
import gc
import importlib
import json
import os
import signal
import socket
import sys
from contextlib import AsyncExitStack

from aegis_cluster import StreamingEngine
from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.client.leases import Leases
from aegis_cluster.storage.files.disk import RealLock
from tests.waiting import WAIT_MAX_S

IMPORTED_LATER = (
    "engine.shared_directory",
    "client.publish.producer",
    "client.publish.transaction",
    "client.publish.transactional_ids",
    "client.read.consumer_group",
    "client.read.membership",
    "client.read.subscriber",
)


class User:
    def __init__(self, path):
        self.path = path

    async def open(self):
        self.stack = AsyncExitStack()
        engine = StreamingEngine.open(self.path, shared=True, request_timeout=WAIT_MAX_S)
        self.engine = await self.stack.enter_async_context(engine)
        await self.engine.create_topic("t", partitions=1, exist_ok=True)

    async def begin(self, name):
        engine, enter = self.engine, self.stack.enter_async_context
        lease = await Leases(engine.cluster).acquire(name, ttl=300, timeout=WAIT_MAX_S)
        await enter(lease)
        await enter(engine.subscribe("t", group_id=name, session_timeout="1h"))
        producer = await enter(engine.producer(transactional_id=name, transaction_timeout="15m"))
        transaction = await enter(producer.transaction())
        await (await transaction.send("t", name))
        return {"token": lease.token, "members": await self.members(name)}

    async def close(self):
        """Commits the transaction, leaves the group and releases the lease."""
        await self.stack.aclose()

    async def members(self, group):
        return [
            [member.member_id, member.epoch]
            for member in (await self.engine.group(group).describe()).members
        ]

    async def look(self, groups):
        engine = self.engine
        transactions = await engine.list_transactions()
        status = await cluster_status(self.path, WAIT_MAX_S, client=engine.cluster)
        return {
            "leases": {held["name"]: held["token"] for held in status["view"]["leases"]},
            "members": {group: await self.members(group) for group in groups},
            "open": [
                transaction.transactional_id
                for transaction in transactions
                if transaction.state == "open"
            ],
        }

    async def committed(self):
        return [message.payload for message in await self.engine.history("t", 1_000)]


def overlooks_those_who_do_not_serve():
    """A planted mistake: a process that finds no server takes itself for the only one."""
    right = RealLock.acquire
    RealLock.acquire = lambda self, *, shared=False: shared or right(self)


async def serve(path, line):
    user, (reader, writer) = User(path), await asyncio.open_connection(sock=line)
    writer.write(b"%d\n" % os.getpid())
    while asked := await reader.readline():
        call, *arguments = json.loads(asked)
        writer.write(json.dumps(await getattr(user, call)(*arguments)).encode() + b"\n")


def main(path, descriptor, mistake=None):
    if mistake:
        globals()[mistake]()
    for name in IMPORTED_LATER:
        importlib.import_module(f"aegis_cluster.{name}")
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # a killed user leaves no zombie
    with socket.socket(fileno=int(descriptor)) as orders:
        while lines := socket.recv_fds(orders, 1, 1)[1]:
            with socket.socket(fileno=lines[0]) as line:
                if not os.fork():
                    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                    asyncio.run(serve(path, line))
                    return


if __name__ == "__main__":
    main(*sys.argv[1:])
