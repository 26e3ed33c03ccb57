"""Records the defaults of arguments, options of commands, settings and new topics.

python -m tests.released.defaults >tests/data/released/VERSION/defaults.json
"""

from __future__ import annotations

import asyncio
import dataclasses
import enum
import inspect
import re
import sqlite3
import sys
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import msgspec

from aegis_cluster import StreamingEngine, config
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.cli.app import app
from aegis_cluster.event import Event, EventStore
from aegis_cluster.node_config import NodeConfig
from tests.released.describe import MODULES, by_lines, commands, public_values

KEYWORDS = {
    "aegis_cluster.client.subscriptions.runner": ["RunConfig"],
    "aegis_cluster.stream.settings": ["ProcessorSettings"],
    "aegis_cluster.testing.kafka_options": ["KafkaOptions"],
}
"""Private classes whose fields are the `**options` of public calls."""
IN_HELP = re.compile(r"\[default: (?:as in \S+, or )?(\S+)\]")


def plain(value: Any) -> Any:
    """Return a value as JSON, without what differs from one process to the next."""
    if isinstance(value, enum.Enum):
        return plain(value.value)
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, list | tuple):
        return [*map(plain, value)]
    if isinstance(value, set | frozenset):
        return sorted(map(plain, value))
    if inspect.isroutine(value) or inspect.isclass(value):
        return value.__name__
    if dataclasses.is_dataclass(value):
        return {f.name: plain(getattr(value, f.name)) for f in dataclasses.fields(value)}
    if isinstance(value, msgspec.Struct):
        return {name: plain(getattr(value, name)) for name in value.__struct_fields__}
    return re.sub(r" at 0x\w+", "", str(value))


def of_call(function: Any) -> dict[str, Any]:
    defaults = {}
    with suppress(TypeError, ValueError):  # it has no signature
        parameters = inspect.signature(function).parameters.values()
        defaults = {p.name: p.default for p in parameters if p.default is not p.empty}
    for field in dataclasses.fields(function) if dataclasses.is_dataclass(function) else ():
        if field.name in defaults and field.default_factory in (dict, list, set, tuple):
            defaults[field.name] = field.default_factory()
    return {name: plain(value) for name, value in defaults.items()}


def of_arguments():
    for name, value in public_values(MODULES | KEYWORDS):
        if not isinstance(value, enum.EnumType):  # whose signature is Python's
            yield name, of_call(value)
        for member, method in inspect.getmembers(value) if inspect.isclass(value) else ():
            is_ours = str(getattr(method, "__module__", "")).startswith("aegis_cluster")
            if is_ours and inspect.isroutine(method) and not member.startswith("_"):
                yield f"{name}.{member}", of_call(method)


def of_option(option) -> Any:
    """A default that the command chooses later is taken from its help."""
    default = option.to_info_dict()["default"]
    said = IN_HELP.search(getattr(option, "help", None) or "")
    return said[1] if said and default is None else plain(default)


def of_commands():
    for path, command in commands(app):
        defaults = {name: of_option(option) for option in command.params for name in option.opts}
        yield path, {name: value for name, value in defaults.items() if value is not None}


def of_settings(table: type, name: str):
    defaults = {}
    for field in dataclasses.fields(table):
        if inner := field.metadata.get("table"):
            yield from of_settings(inner, f"{name}.{field.name}")
        elif field.default is not dataclasses.MISSING:
            defaults[field.metadata.get("key") or field.name] = plain(field.default)
    yield f"[{name}]", defaults


async def of_new_topics(folder: Path) -> dict[str, Any]:
    """Return what the `None` of each option of a topic stands for."""
    with closing(sqlite3.connect(folder / "feed.db")) as database:
        database.execute("CREATE TABLE users (id INTEGER PRIMARY KEY)")
    async with StreamingEngine.open(folder / "engine") as engine:
        await engine.create_topic("plain")
        await EventStore(engine).append("account", Event("Opened", {}))
        async with CDCEngine(engine, SQLiteSource(str(folder / "feed.db"))):
            topics = [await engine.describe_topic(name) for name in ("plain", "events", "feed")]
    return {
        f"new topic {topic.name}": plain(topic.settings) | {"partitions": topic.partitions}
        for topic in topics
    }


def describe_defaults(folder: Path) -> dict[str, Any]:
    places = [
        *of_arguments(),
        *of_commands(),
        *of_settings(config.StreamingConfig, "streaming"),
        *of_settings(NodeConfig, "node"),
        *asyncio.run(of_new_topics(folder)).items(),
    ]
    return {place: defaults for place, defaults in places if defaults}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        sys.stdout.write(by_lines(describe_defaults(Path(name))))
