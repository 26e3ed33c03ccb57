"""Describes the public interface: names with their arguments, and commands with their options.

    python -m tests.released.describe >tests/data/released/VERSION/public.json

Run it once with the code of a release and keep the file: the tests compare later code with it.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib
import inspect
import json
import sys
from typing import Any

import click

from aegis_cluster.cli.app import app

MODULES = {
    # Each module has its public names here if it has no `__all__`.
    "aegis_cluster": None,
    "aegis_cluster.background": None,
    "aegis_cluster.cdc": None,
    "aegis_cluster.cdc.debezium": None,
    "aegis_cluster.cdc.mirror": None,
    "aegis_cluster.cdc.mirror.mirror": None,
    "aegis_cluster.cdc.mysql": None,
    "aegis_cluster.cdc.postgres": None,
    "aegis_cluster.cdc.sqlite": None,
    "aegis_cluster.cdc.subscription": None,
    "aegis_cluster.cli.records": None,
    "aegis_cluster.client.leases": ["Lease", "Leases"],
    "aegis_cluster.client.subscriptions.persistent": None,
    "aegis_cluster.engine": None,
    "aegis_cluster.errors": None,
    "aegis_cluster.event": None,
    "aegis_cluster.integrations.celery": None,
    "aegis_cluster.integrations.eventsourcing": None,
    "aegis_cluster.integrations.opentelemetry": None,
    "aegis_cluster.node.log_files": None,
    "aegis_cluster.stream": None,
    "aegis_cluster.stream.running": ["Running"],
    "aegis_cluster.sync": None,
    "aegis_cluster.testing": None,
    "aegis_cluster.testing.kafka_broker": ["KafkaBroker", "kafka_broker"],
    "aegis_cluster.testing.kafka_cluster": ["ClusterBroker", "KafkaCluster", "kafka_cluster"],
    "aegis_cluster.testing.plan": ["Plan"],
    "aegis_cluster.testing.postgres_server": ["postgres"],
    "aegis_cluster.testing.pytest_plugin": None,
    "aegis_cluster.testing.simulation": ["run_seed"],
    "aegis_cluster.testing.verdicts.anomalies": None,
    "aegis_cluster.testing.world": ["World"],
    "aegis_cluster.versions": ["NEWEST", "PROGRAM", "RELEASES"],
    "aegis_cluster.wire.batch": None,
}


def public_names(module: Any, names: list[str] | None) -> list[str]:
    """Return these names, or `__all__`, or otherwise the names that the module itself defines."""
    declared = names or getattr(module, "__all__", None)
    if declared is not None:
        return sorted(declared)
    return sorted(
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", None) == module.__name__
    )


def public_values(modules: dict[str, list[str] | None]):
    """Yield each full name with its value, as far as this release has them."""
    for place, names in modules.items():
        try:
            module = importlib.import_module(place)
        except ModuleNotFoundError as error:
            if not place.startswith(error.name):
                raise
            continue
        for name in public_names(module, names):
            if hasattr(module, name):
                yield f"{place}.{name}", getattr(module, name)


def describe_names() -> dict[str, Any]:
    return {name: describe(value) for name, value in public_values(MODULES)}


def describe(value: Any) -> dict[str, Any]:
    if inspect.isclass(value):
        return describe_class(value)
    if callable(value):
        return {"call": parameters(value)}
    return {}


def describe_class(kind: type[Any]) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for name in dir(kind):
        if name.startswith("_"):
            continue
        value = inspect.getattr_static(kind, name)
        if isinstance(value, (staticmethod, classmethod)) or inspect.isfunction(value):
            members[name] = {"call": parameters(getattr(kind, name))}
        elif issubclass(kind, enum.Enum) and isinstance(value, kind):
            members[name] = {"value": repr(value.value)}
        else:
            members[name] = {}
    if dataclasses.is_dataclass(kind):
        members |= {field.name: {} for field in dataclasses.fields(kind)}
    described: dict[str, Any] = {"members": members}
    if not issubclass(kind, enum.Enum):
        described["call"] = parameters(kind)
    return described


def parameters(function: Any) -> list[list[Any]]:
    """Return [name, kind, is optional] for each argument."""
    try:
        signature = inspect.signature(function)
    except TypeError, ValueError:
        return []
    return [
        [
            parameter.name,
            parameter.kind.name,
            parameter.default is not parameter.empty or "VAR" in parameter.kind.name,
        ]
        for parameter in signature.parameters.values()
        if parameter.name not in ("self", "cls")
    ]


def commands(command: click.Command, path: str = "aegis"):
    """Yield a command and all below it, each after its words."""
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), f"{path} {name}")


def describe_commands(root: click.Command) -> dict[str, Any]:
    """Return each command with its options and arguments."""
    return {
        path: [
            {
                "names": sorted([*parameter.opts, *parameter.secondary_opts]),
                "option": isinstance(parameter, click.Option),
                "flag": bool(getattr(parameter, "is_flag", False)),
                "multiple": parameter.multiple or parameter.nargs != 1,
                "required": parameter.required,
            }
            for parameter in command.params
        ]
        for path, command in commands(root)
    }


def by_lines(found: dict[str, Any]) -> str:
    """Return JSON with one line for each name, so that a diff shows the names that differ."""
    lines = (f"{json.dumps(name)}: {json.dumps(found[name])}" for name in sorted(found))
    return "{" + ",\n".join(lines) + "}\n"


if __name__ == "__main__":
    sys.stdout.write(by_lines(describe_names() | describe_commands(app)))
