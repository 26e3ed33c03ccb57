"""An HTTP gateway in the process of the test, on an embedded engine."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from aegis_cluster import StreamingEngine
from aegis_cluster.client.session import Session
from aegis_cluster.config import StreamingConfig
from aegis_cluster.http.access import AccessControl, GatewayListener
from aegis_cluster.http.app import application, routes
from aegis_cluster.http.own_node import OwnNode
from aegis_cluster.ids import NodeId
from aegis_cluster.schemas.examiner import SchemaJobRunner, in_this_process
from aegis_cluster.schemas.model import InvalidSchema
from tests.http.listening import listening

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path


@asynccontextmanager
async def served(session: Session, node: int = 1) -> AsyncIterator[str]:
    """Serve a door for this session. Returns its address."""
    local_node = OwnNode(NodeId(node), tuple(session.cluster._bootstrap))
    table, gate = (
        routes(session, local_node, SchemaJobRunner(in_this_process)),
        AccessControl(session),
    )
    app = application(table, GatewayListener(gate, has_users=False), host="127.0.0.1")
    try:
        async with listening(app) as (host, port):
            yield f"http://{host}:{port}"
    finally:
        await gate.close()


@asynccontextmanager
async def doors(path: Path, count: int = 1) -> AsyncIterator[tuple[StreamingEngine, list[str]]]:
    """An embedded engine with several doors, each a client of its own."""
    async with StreamingEngine.open(path) as engine:
        sessions, addresses, ends = [], [], []
        try:
            for _ in range(count):
                session = Session(StreamingConfig(), 10.0)
                session.use(engine._node.another_client(), engine._node.another_client)
                sessions.append(session)
                end = served(session)
                ends.append(end)
                addresses.append(await end.__aenter__())
            yield engine, addresses
        finally:
            for end in reversed(ends):
                await end.__aexit__(None, None, None)
            for session in sessions:
                await session.close()


def faults_of(kind, text: str) -> list[str]:
    """Why a text is refused as a new schema."""
    try:
        return kind(text, {}).faults()
    except InvalidSchema as error:
        return [str(error)]
