"""Finds the state of release 0.7 that no longer fits its records, although the code is the same.

Equal numbers were different keys, a number did not join a message's key, and the fields of models
were read as text. Such state counts as edited, so it is computed again or the start is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.stream.common.message_keys import as_message_key
from aegis_cluster.stream.common.ordering import canonical_key
from aegis_cluster.stream.common.reading import last_batches, read_some, stored_offsets
from aegis_cluster.stream.deployments.deployment import topic_of
from aegis_cluster.stream.node_specs import Source
from aegis_cluster.stream.stores.changelog import to_bytes
from aegis_cluster.stream.stores.state import TIME_BYTES, prefix_of, split_key
from aegis_cluster.stream.topology import follows_key_by, has_text_keys
from aegis_cluster.wire.payload import declaration_in

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.application import Application
    from aegis_cluster.stream.deployments.deployment import Deployment, StoredStep
    from aegis_cluster.stream.topology import Topology

_TAG_AT: Final = len(prefix_of(0, b""))
_KEY_AT: Final = {
    **dict.fromkeys([b"a", b"k", b"l", b"r", b"t", b"v"], _TAG_AT + 1),
    b"w": _TAG_AT + 1 + TIME_BYTES,
}
"""By tag, where a user's key begins in the keys of the state."""


async def with_outdated_state(
    app: Application, topology: Topology, stored: Deployment
) -> Deployment:
    """Return a deployment of release 0.7 in which such steps have a fingerprint that fits no
    code."""
    if stored.exemptions is not None or not stored.is_deployed:
        return stored
    nodes = {node.name: node for node in topology.nodes}
    steps = [step for step in stored.steps if step.functions and step.name in nodes]
    outdated: set[str] = set()
    for topic in {step.topic for step in steps if follows_key_by(topology, nodes[step.name])}:
        here = [step for step in steps if step.topic == topic]
        is_text = any(has_text_keys(topology, nodes[step.name]) for step in here)
        if await _has_other_keys(app, topic, as_message_key if is_text else canonical_key):
            outdated.update(step.name for step in here)
    for source in (node.spec for node in topology.nodes if isinstance(node.spec, Source)):
        for topic in () if source.model or source.reader else source.topics:
            fields = await _typed_fields(app, topic)
            outdated.update(step.name for step in steps if _reads(step, topic, fields))
    return with_outdated_steps(stored, outdated)


def with_outdated_steps(stored: Deployment, names: Collection[str]) -> Deployment:
    """Let some steps of streams count as edited, and those after them."""
    outdated = {
        *names,
        *(later for step in stored.steps if step.name in names for later in step.behind),
    }
    return structs.replace(
        stored,
        steps=tuple(
            structs.replace(step, functions=step.functions | {"input": "outdated"})
            if step.name in outdated and step.functions
            else step
            for step in stored.steps
        ),
    )


async def _has_other_keys(app: Application, topic: str, convert: Callable[[Any], Any]) -> bool:
    for partition in app.logs([app.names.changelog_topic(topic)]):
        is_stored: dict[bytes, bool] = {}
        left = await stored_offsets(app.engine, partition, settled=True)
        while left:
            batches, left = await read_some(app.engine, partition, left)
            for batch in batches:
                for name, value in zip(map(to_bytes, batch.keys), batch.values, strict=True):
                    if _is_other_key(name, convert):
                        is_stored[name] = value is not None
        if any(is_stored.values()):
            return True
    return False


def _is_other_key(name: bytes, convert: Callable[[Any], Any]) -> bool:
    if start := _KEY_AT.get(name[_TAG_AT : _TAG_AT + 1]):
        with suppress(CorruptRecord):  # other steps use these tags in other ways
            key, _ = split_key(name[start:])
            return repr(convert(key)) != repr(key)
    return False


async def _typed_fields(app: Application, topic: str) -> set[str]:
    """Return the fields that the newest messages of a topic declare as other types than text."""
    fields: set[str] = set()
    for partition in app.logs([topic]):
        for batch in await last_batches(app.engine, partition):
            for declared in (declaration_in(headers).model for headers in batch.headers):
                if isinstance(declared, dict):
                    fields.update(name for name, kind in declared.items() if kind != "uuid")
    return fields


def _reads(step: StoredStep, topic: str, fields: set[str]) -> bool:
    origins = {topic_of(origin) for side in step.inputs for origin in side}
    return topic in origins and any(
        f"the field {name!r}" in step.fields.values() for name in fields
    )
