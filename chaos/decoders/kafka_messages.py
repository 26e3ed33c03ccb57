"""Messages with random values, for fuzzing, and for tests that must hold for every one."""

from __future__ import annotations

from collections.abc import Sequence
from types import NoneType
from typing import TYPE_CHECKING, Annotated, Any, get_args, get_origin, get_type_hints

from aegis_cluster.kafka.messages import (
    cluster,
    groups,
    moves,
    records,
    security,
    share,
    topics,
    transactions,
)
from aegis_cluster.kafka.messages.base import Fixed, KafkaRequest, MessagePart, versions

if TYPE_CHECKING:
    from random import Random

MODULES = (cluster, records, groups, transactions, topics, security, moves, share)
REQUESTS = sorted(
    (
        kind
        for module in MODULES
        for kind in vars(module).values()
        if isinstance(kind, type) and issubclass(kind, KafkaRequest) and kind is not KafkaRequest
    ),
    key=lambda kind: kind.api.key,
)


def random_message(kind: Any, version: int, random: Random) -> Any:
    """A message whose fields of this version have random values, and the others their defaults."""
    fields = {}
    for name, hint in get_type_hints(kind, include_extras=True).items():
        if name in kind.__struct_fields__ and version in versions_of(hint):
            fields[name] = random_value(hint, version, random)
    return kind(**fields)


def versions_of(hint: Any) -> range:
    notes = get_args(hint)[1:] if get_origin(hint) is Annotated else ()
    return next((versions(note) for note in notes if isinstance(note, str)), versions("0+"))


def random_value(hint: Any, version: int, random: Random) -> Any:
    notes: list[Any] = []
    if get_origin(hint) is Annotated:
        hint, *notes = get_args(hint)
    choices = get_args(hint)
    if memoryview in (hint, *choices):
        return random.randbytes(random.randrange(200))
    if NoneType in choices:
        return None if random.random() < 0.2 else random_value(choices[0], version, random)
    if get_origin(hint) is Sequence:
        return [random_value(choices[0], version, random) for _ in range(random.randrange(4))]
    if hint is str:
        return "".join(random.choices("aé-7", k=random.choice([0, 3, 60, 200])))
    if hint is bool:
        return random.random() < 0.5
    if issubclass(hint, MessagePart):
        return random_message(hint, version, random)
    code = next((note.code for note in notes if isinstance(note, Fixed)), "")
    if code == "16s":
        return random.randbytes(16)
    if code == "d":
        return random.random()
    if hint is bytes:
        return random.randbytes(random.randrange(200))
    bits = {"b": 8, "h": 16, "i": 32, "q": 64}[code]
    return random.getrandbits(bits) - 2 ** (bits - 1)
