"""Users with rules, who send requests to a door: in the simulator, or of a real node."""

from __future__ import annotations

import asyncio
import json
import random
from base64 import b64encode
from contextlib import closing, suppress
from typing import NamedTuple

from msgspec.structs import replace

from aegis_cluster import StreamingEngine
from aegis_cluster.client.admin.acls import change_rules, set_mode
from aegis_cluster.client.admin.tokens import add_token
from aegis_cluster.logins.tokens import new_token
from aegis_cluster.security.acl.model import (
    CLUSTER_NAME,
    Effect,
    Kind,
    Mode,
    Operation,
    Rule,
    name_and_pattern,
)
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.gateways import HTTP_PORT
from aegis_cluster.testing.simulator.object_store import SimulatedStore
from aegis_cluster.wire.messages.users import User

EVERYTHING = [f"all {kind} *" for kind in ("topic", "group", "subject")] + ["all cluster"]


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    text: str

    @property
    def json(self):
        return json.loads(self.text)


def basic(name, password):
    return "Basic " + b64encode(f"{name}:{password}".encode()).decode()


def rule(user, text):
    """`text` is like "read subject orders*", or "deny all cluster"."""
    effect = Effect.DENY if text.startswith("deny ") else Effect.ALLOW
    operation, kind, name = [*text.removeprefix("deny ").split(), CLUSTER_NAME][:3]
    return Rule(f"User:{user}", effect, Operation(operation), Kind(kind), *name_and_pattern(name))


class Visitor(NamedTuple):
    """login: the value of `Authorization`."""

    address: tuple[str, int]
    login: str = ""

    async def send(self, line, body=None, **headers):
        """Returns the streams, with the answer still to be read."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode() * (body is not None)
        headers = {"host": self.address[0], "content_length": len(data), **headers}
        headers |= {"authorization": self.login} if self.login else {}
        head = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
        reader, writer = await asyncio.open_connection(*self.address)
        writer.write(f"{line} HTTP/1.0\r\n{head}\r\n".encode() + data)
        return reader, writer

    async def __call__(self, line, body=None, **headers):
        reader, writer = await self.send(line, body, **headers)
        with closing(writer):
            first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
            headers = dict(line.split(": ", 1) for line in lines)
            goes_on = "event-stream" in headers["content-type"]
            text = await (reader.readuntil(b"\n\n") if goes_on else reader.read())
        return Answer(int(first.split()[1]), headers, text.decode())

    async def follow(self, path, **headers):
        """Yield the fields of each block of Server-Sent Events, until the door ends them."""
        reader, writer = await self.send(f"GET {path}", accept="text/event-stream", **headers)
        with closing(writer), suppress(asyncio.IncompleteReadError):
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.split()[1] == b"200", await reader.read()
            while block := await reader.readuntil(b"\n\n"):
                fields = dict(line.split(": ", 1) for line in block.decode().split("\n") if line)
                yield fields | {"data": json.loads(fields.get("data", "null"))}


class GatewayCluster:
    """A cluster, as its administrator reaches it, and one of its doors."""

    def __init__(self, engine, address):
        self.engine, self.cluster = engine, engine.cluster
        self.nobody = Visitor(address)

    @property
    def deadline(self):
        return self.cluster.deadline_in(60)

    async def user(self, name, *rules, expires_ms=0):
        """A new user with a token."""
        await self.cluster.set_user(User(name, []), self.deadline, replace=True)
        text, token = new_token(name, 1, expires_ms)
        await add_token(self.cluster, token, self.deadline)
        await self.allow(name, *rules)
        return self.nobody._replace(login=f"Bearer {text}")

    async def allow(self, name, *rules):
        await change_rules(self.cluster, [rule(name, text) for text in rules], [], self.deadline)

    async def withdraw(self, name, *rules):
        await change_rules(self.cluster, [], [rule(name, text) for text in rules], self.deadline)

    async def enforce(self, mode=Mode.ENFORCE):
        """Returns the administrator."""
        admin = await self.user("admin", *EVERYTHING)
        await set_mode(self.cluster, mode, self.deadline, without_keys=True)
        return admin


def visit(test, *, nodes=1, seed=1, has_remote_storage=False, **arguments):
    """Run `test(site)` on a simulated cluster whose doors ask for logins."""

    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            site = GatewayCluster(engine, ("node-1", HTTP_PORT))
            site.world = world
            await test(site)

    with simulated(seed, nodes=nodes) as world:
        store = SimulatedStore(world.scheduler, random.Random(seed))
        for node in world.nodes:
            if has_remote_storage:
                node.kill()
                node.remote_storage = store
                node.start()
            door = node.gateways[-1]
            door._arguments = replace(
                door._arguments, **{"users": True, "serves_data": True} | arguments
            )
        world.run(main())
