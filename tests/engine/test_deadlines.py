"""Every public call has one deadline and ends by it, in whatever way the node fails.

The exact times are those of a simulation. Real sockets show that the same calls end with an error
where the other side is no node at all. A cluster that dies while it is used is in
`test_dead_cluster.py`.
"""

from __future__ import annotations

import asyncio
import inspect
import io
import sqlite3
import time
from contextlib import closing
from typing import TYPE_CHECKING, Any

import click
import pytest

from aegis_cluster import Message, StreamingEngine, sync
from aegis_cluster.cli import app
from aegis_cluster.client.connection import link
from aegis_cluster.client.read.transactional import TransactionalPositions
from aegis_cluster.errors import OutcomeUnknown, Refused
from aegis_cluster.monitoring.model import KINDS
from aegis_cluster.testing import simulated
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import FakeNode, fake_node, mute, run, topic_info
from tests.engine.dead_addresses import (
    CALLS,
    CLASSES,
    DEATHS,
    LOCAL,
    greets_and_babbles,
    nobody,
    silent,
    surface,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager
    from pathlib import Path

    from tests.engine.dead_addresses import Call

    Death = Callable[[], AbstractContextManager[str]]

TIMEOUT_S = 0.5
SLACK_S = 0.1
"""A call may take this much longer than its deadline, in simulated time."""
DEFAULT_S = 30.0
"""The deadline of a call that ignores its own; however busy the machine is, none takes so long."""

NONSENSE: tuple[list[Any], ...] = ([], ["x"], [[["x"]]], [None, None, None, None, None], [[[999]]])
BROKEN = ("gone", "mute", "babbling", "mute after its greeting", "babbling after its greeting")

deaths = pytest.mark.parametrize("death", DEATHS, ids=lambda death: death.__name__)


def test_every_public_call_is_in_the_list_of_calls() -> None:
    missing = surface() - set(CALLS)
    assert not missing, f"add {sorted(missing)} to CALLS, or to LOCAL if they send no request"
    assert not set(CALLS) - surface(), "these calls do not exist any more"


def test_every_public_call_takes_a_timeout() -> None:
    owners = {owner.__name__: owner for owner in (*CLASSES, TransactionalPositions)}
    without = set()
    for name in surface():
        owner, _, method = name.partition(".")
        parameters = inspect.signature(getattr(owners[owner], method)).parameters
        if not {"timeout", "deadline"} & set(parameters):
            without.add(name)
    assert not without


def test_blocking_classes_have_the_same_calls() -> None:
    """They use the asyncio classes, so the deadlines of those apply."""
    for owner in CLASSES:
        twin = getattr(sync, owner.__name__)
        wanted = {
            name.partition(".")[2]
            for name in surface() | LOCAL
            if name.startswith(f"{owner.__name__}.")
        }
        missing = {name for name in wanted if not hasattr(twin, name)}
        missing -= {"deadline"}
        assert not missing, owner


async def _ends_in_time(engine: StreamingEngine, name: str, call: Call) -> None:
    began = time.monotonic()
    try:
        found = await call(engine, TIMEOUT_S)
    except Refused, OutcomeUnknown:
        pass
    else:
        assert found == [], f"{name} gave {found!r}"  # an empty poll
    took = time.monotonic() - began
    assert took < 2 * TIMEOUT_S + SLACK_S, f"{name} took {took:.1f} s"


@pytest.mark.parametrize("kind", ["mute", "gone", *range(len(NONSENSE))])
def test_every_call_ends_in_time_once_the_only_node_is_dead(kind: str | int) -> None:
    """The engine knows topics and leaders. Then the node is mute, gone, or answers nonsense."""

    async def test() -> None:
        topics = topic_info("t"), topic_info("u", first_log=5)
        async with (
            fake_node(*topics) as node,
            StreamingEngine.connect(node.endpoint, request_timeout=10) as engine,
        ):
            await engine.publish("t", Message(payload="before"))
            if kind == "gone":
                await node.close()
            for api in Api:
                if api is not Api.HELLO:
                    rot = None if isinstance(kind, str) else NONSENSE[kind]
                    node.answers[api] = lambda _, rot=rot: rot  # type: ignore[misc]
            await asyncio.gather(
                *(_ends_in_time(engine, name, call) for name, call in CALLS.items())
            )

    run(test())


async def broken_node(kind: str) -> str:
    """Start a fake node that is broken in this way, and return its address."""
    node = FakeNode()
    for api in Api:
        if api is not Api.HELLO or not kind.endswith("greeting"):
            node.answers[api] = mute if kind.startswith("mute") else lambda _: b"\x93\x01\x02\x03"
    if kind == "gone":
        await node.close()
    return node.endpoint


async def _entering_takes(address: str) -> float:
    began = time.monotonic()
    with pytest.raises((Refused, OutcomeUnknown)):
        async with StreamingEngine.connect(address, request_timeout=TIMEOUT_S):
            pass
    return time.monotonic() - began


@pytest.mark.parametrize("kind", BROKEN)
def test_entering_an_engine_ends_in_time(kind: str) -> None:
    async def test() -> None:
        assert await _entering_takes(await broken_node(kind)) < TIMEOUT_S + SLACK_S

    run(test())


@pytest.mark.slow
@deaths
def test_entering_an_engine_ends_with_real_sockets(death: Death) -> None:
    with death() as address:
        assert asyncio.run(_entering_takes(address)) < DEFAULT_S


@pytest.mark.slow
@deaths
def test_blocking_calls_end_with_real_sockets(death: Death) -> None:
    with death() as address:
        began = time.monotonic()
        with (
            pytest.raises((Refused, OutcomeUnknown)),
            sync.StreamingEngine.connect(address, request_timeout=TIMEOUT_S) as engine,
        ):
            engine.list_topics()
        assert time.monotonic() - began < DEFAULT_S


# ---- the command line


def _asking_commands() -> dict[str, click.Command]:
    """Every command that talks to a cluster, found by its `--bootstrap`."""
    found: dict[str, click.Command] = {}

    def walk(command: click.Command, name: str) -> None:
        if isinstance(command, click.Group):
            context = click.Context(command)
            for inner in command.list_commands(context):
                child = command.get_command(context, inner)
                assert child is not None
                if not child.hidden:
                    walk(child, f"{name} {inner}".strip())
        elif any("--bootstrap" in option.opts for option in command.params):
            found[name] = command

    walk(app.app, "")
    return found


ARGUMENTS: dict[str, list[str]] = {
    "backup create": ["backups"],
    "backup restore": ["backups", "--topic", "t"],
    "find": ["t"],
    "kafka import": ["--from", "never-asked:9092"],
    "kafka cutover": ["--from", "never-asked:9092"],
    "keys issue": ["app"],
    "sql": ["FROM t"],
    "group delete": ["g"],
    "group describe": ["g"],
    "group reset": ["g", "--to", "earliest"],
    "event append": ["s", "--type", "Happened"],
    "event encrypt-snapshots": ["--store", "views:make_store"],
    "event load": ["s"],
    "event project": ["views:view", "--file", "views.sqlite"],
    **{f"explain {kind}": ["g"] for kind in ("consumer", *KINDS)},
    "consumer forget": ["g"],
    "explain partition": ["t/0"],
    "explain topic": ["t"],
    "explain txn": ["x"],
    "node add": ["--config", "node.toml"],
    "node decommission": ["node-1"],
    "node drain": ["node-1"],
    "node undrain": ["node-1"],
    "partition recover": ["t/0"],
    "publish": ["t", "--file", "input.txt"],
    "queue dead": ["t", "s"],
    "queue delete": ["t", "s"],
    "queue describe": ["t", "s"],
    "queue pause": ["t", "s"],
    "queue resume": ["t", "s"],
    "queue purge": ["t", "s", "--yes"],
    "queue dismiss": ["t", "s", "--yes"],
    "queue replay": ["t", "s"],
    "queue reset": ["t", "s", "--to", "earliest"],
    "cdc run": ["feed.toml"],
    "cdc verify": ["feed.toml"],
    "cdc snapshot": ["users"],
    "stream run": ["processor:processor"],
    "view run": ["views.sql", "--source", "sqlite:shop.db", "--into", "sqlite:report.db"],
    "view verify": ["views.sql", "--source", "sqlite:shop.db"],
    "view wait": ["v"],
    "stream replay": ["processor:processor"],
    "plan": ["processor:processor"],
    "stream reset": ["app"],
    "stream remove": ["app"],
    "cdc remove": ["feed.toml"],
    "cdc remove-mirror": ["copy.db", "--feed", "shop"],
    "view remove": ["views.sql", "--source", "sqlite:shop.db", "--into", "sqlite:report.db"],
    "view reset": ["views.sql", "--source", "sqlite:shop.db"],
    "event remove-projection": ["views:view", "--file", "views.sqlite"],
    "schedule remove": ["t", "s"],
    "stream skip": ["app", "t/0@1"],
    "group skip": ["g", "t/0@1"],
    "worker": ["jobs:jobs"],
    "task enqueue": ["t", "1"],
    "task list": ["t"],
    "task functions": ["t"],
    "task show": ["t:name"],
    "task result": ["t:name"],
    "task signal": ["t:name", "go"],
    "task cancel": ["t:name"],
    "task retry": ["t:name"],
    "task dismiss": ["t:name", "--yes"],
    "delayed cancel": ["t:1:1"],
    "txn abort": ["x"],
    "txn describe": ["x"],
    "consume": ["t", "--count", "1", "--from", "earliest"],
    "topic create": ["t"],
    "topic describe": ["t"],
    "topic alter": ["t", "--retention", "1d"],
    "topic delete": ["t", "--yes"],
    "acl add": ["--user", "ann", "--allow", "read", "--topic", "t"],
    "acl remove": ["--user", "ann", "--all"],
    "acl test": ["--user", "ann", "--operation", "read", "--topic", "t"],
    "quota set": ["--user", "ann", "--write", "1MB"],
    "quota remove": ["--user", "ann"],
    "user add": ["ann"],
    "user remove": ["ann"],
    "queue update": ["t", "s", "--max-deliveries", "3"],
    "user show": ["ann"],
    "user token add": ["ann"],
    "user token remove": ["3f9c01ab77de"],
}


PROCESSOR = """
from aegis_cluster.stream import StreamProcessor

processor = StreamProcessor(None, "app").source("t").sink("u")
"""
VIEW = """
from aegis_cluster.event import EventStore, Projection, SubjectKeys

def make_store(engine):
    keys = SubjectKeys("keys.sqlite")
    keys.close()
    return EventStore(engine, subject_keys=keys)

class View(Projection):
    name, streams = "view", "*"

    def create(self, db): ...
    def drop(self, db): ...
    def apply(self, event, db): ...

view = View()
"""


COMMANDS = _asking_commands()
WITH_THREADS_OR_SIGNALS: tuple[str, ...] = ("worker",)
"""The commands that cannot run in a simulation."""


@pytest.fixture
def fails_with_a_sentence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> Callable[[str, str], None]:
    """Runs a command against an address, in a directory with all files that commands need."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "input.txt").write_text("a line\n")
    (tmp_path / "feed.toml").write_text('[cdc]\nsource = "sqlite:shop.db"\n')
    (tmp_path / "views.sql").write_text("CREATE MATERIALIZED VIEW v AS SELECT * FROM users")
    node = '[node]\nname = "new"\nbase_port = 7900\ndata = "new"\njoin = "127.0.0.1:7100"\n'
    (tmp_path / "node.toml").write_text(node)
    (tmp_path / "processor.py").write_text(PROCESSOR)
    (tmp_path / "jobs.py").write_text("import aegis_cluster as a; jobs = a.Worker('t', 's', id)")
    (tmp_path / "views.py").write_text(VIEW)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.executescript("CREATE TABLE t (id INTEGER PRIMARY KEY)")

    def run_command(name: str, address: str) -> None:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"a password\n")))
        arguments = [*name.split(), *ARGUMENTS.get(name, [])]
        code = app.run([*arguments, "--bootstrap", address, "--timeout", "500ms"])
        said = "".join(capfd.readouterr())
        assert code == 1, (code, said)
        assert "Traceback" not in said
        assert "simulation" not in said, f"add {name} to WITH_THREADS_OR_SIGNALS"
        assert said.strip(), f"{name} says nothing"

    return run_command


@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - WITH_THREADS_OR_SIGNALS))
def test_commands_end_in_time_with_a_sentence(
    name: str, fails_with_a_sentence: Callable[[str, str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    # Outside the simulation, a command would dial the same address on this machine.
    monkeypatch.setattr(link, "ClientSocket", lambda *_, **__: pytest.fail("a real socket"))
    with simulated(nodes=0) as world:
        monkeypatch.setattr(asyncio, "run", world.run)
        for kind in BROKEN:
            address = world.run(broken_node(kind))
            began = world.now
            fails_with_a_sentence(name, address)
            assert 0 < world.now - began < TIMEOUT_S + SLACK_S, kind


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "topic list",
        *(pytest.param(n, marks=pytest.mark.processes) for n in WITH_THREADS_OR_SIGNALS),
    ],
)
def test_commands_end_with_a_sentence_with_real_sockets(
    name: str, fails_with_a_sentence: Callable[[str, str], None]
) -> None:
    for death in (nobody, silent, greets_and_babbles):
        with death() as address:
            began = time.monotonic()
            fails_with_a_sentence(name, address)
            assert time.monotonic() - began < DEFAULT_S


def test_every_command_takes_a_timeout() -> None:
    for name, command in COMMANDS.items():
        assert any("--timeout" in option.opts for option in command.params), name
