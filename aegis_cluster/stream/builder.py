"""The steps that the calls of a `StreamProcessor` and its streams have added so far."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.options import invalid_option
from aegis_cluster.client.outdated import calling_line
from aegis_cluster.client.user_functions import is_async
from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import TOPIC_NAME_CHARS_MAX
from aegis_cluster.stream import node_specs as spec
from aegis_cluster.stream.topology import Node, NodeOutput

if TYPE_CHECKING:
    from aegis_cluster.stream.event_time import ProcessingTime

    Timestamp = str | Callable[[Any], Any] | ProcessingTime | None

_NAME_CHARS: Final = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-")


class TopologyBuilder:
    """A list of steps that only grows. The number of a step is its index in the list."""

    def __init__(self) -> None:
        self.nodes: list[Node] = []

    def add(
        self,
        kind: str,
        what: Any,
        inputs: tuple[NodeOutput, ...],
        name: str | None,
        convert: object = None,
    ) -> NodeOutput:
        """Add a step, and return its first output. Raises `ConfigError` for a wrong name."""
        number = len(self.nodes)
        chosen = name or f"{kind}-{number}"
        check_name("name", chosen)
        if any(node.name == chosen for node in self.nodes):
            raise ConfigError(f"Two steps are named {chosen!r}; choose another name.", key="name")
        self.nodes.append(
            Node(number, chosen, what, inputs, bool(name), _converters(convert), calling_line())
        )
        return NodeOutput(number)

    def table(self, table_spec: Any, reader: spec.SpecialTopic, name: str) -> NodeOutput:
        """Add a step that stores the rows of a source, unless it is there already."""
        for node in self.nodes:
            if (node.name, node.spec) == (name, table_spec):
                return NodeOutput(node.number)
        source = self.add("source", spec.Source((reader.topic,), reader=reader), (), None)
        return self.add("table", table_spec, (source,), name)

    def accept_deletions(self, port: NodeOutput) -> None:
        """Let None fit the type of a source that is read as a table."""
        node = self.nodes[port.node]
        if isinstance(node.spec, spec.Source) and node.spec.model is not None:
            source = replace(node.spec, model=node.spec.model.or_none())
            self.nodes[port.node] = replace(node, spec=source)

    def check_one_time(
        self, topics: tuple[str, ...], timestamp: object, unit: str | None, zone: str | None
    ) -> None:
        """Raise `ConfigError` for two event times of one topic. A task has one watermark, so all
        records of the slower source would be late."""
        for node in self.nodes:
            if isinstance(node.spec, spec.Source) and (
                node.spec.timestamp,
                node.spec.unit,
                node.spec.zone,
            ) != (timestamp, unit, zone):
                if node.spec.reader is not None and node.spec.reader.is_table:
                    continue
                if shared := {*topics} & {*node.spec.topics}:
                    raise ConfigError(
                        f"{min(shared)!r} is already a source with another timestamp"
                        f" ({node.spec.timestamp!r:.80}). Use the same one for both.",
                        key="timestamp",
                    )


def _converters(convert: object) -> dict[int, Callable[..., Any]]:
    if convert is None:
        return {}
    functions: dict[Any, Any] = dict(convert) if isinstance(convert, Mapping) else {1: convert}
    for version, function in functions.items():
        if type(version) is not int or version < 1 or not callable(function) or is_async(function):
            allowed = "a function that is not async, or a dict of them by version: {1: …, 2: …}"
            raise invalid_option("convert", convert, allowed)
    return functions


def escaped(name: str) -> str:
    """Return a name with only those characters that steps may have."""
    return "".join(char if char in _NAME_CHARS else f"-{ord(char):x}" for char in name)


def check_name(key: str, name: Any) -> None:
    """Check a name that becomes a part of topic names. Raises `ConfigError`."""
    is_right = isinstance(name, str) and name and _NAME_CHARS.issuperset(name)
    if not is_right or (key == "application_id" and len(name) > TOPIC_NAME_CHARS_MAX):
        allowed = f"up to {TOPIC_NAME_CHARS_MAX} letters, digits, '.', '_' and '-'"
        raise invalid_option(key, name, allowed)
