"""Says which members of a union a JSON value can be.

The rule it protects: a record never becomes a member because another one has failed, or by losing
fields. It is the member that its writer has named, or that its tag names, or that knows all of its
fields.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from enum import Enum
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple, get_args, get_origin

from aegis_cluster.wire.models.hints import (
    LISTS,
    MAPS,
    bare,
    class_of,
    declared_fields,
    has_fields,
    kind_at,
    members_of,
)
from aegis_cluster.wire.models.kinds import is_model, is_pydantic, name_of, paths_read
from aegis_cluster.wire.models.mismatch import Mismatch

NAME_KEY: Final = "@aegis-member"
"""Shows the reader of a union which member an object is. It is never stored."""
HAS_NAMES: Final = ContextVar("the JSON names its members", default=False)
"""Whether the JSON names the members of unions. Otherwise that key is a user's."""


class Shape(NamedTuple):
    """The JSON that a union's member takes.

    known: the keys that a class reads; None: any.
    written: those that it always writes.
    tags: the values that some keys may have.
    """

    known: frozenset[str] | None
    written: frozenset[str]
    tags: dict[str, list[Any]]

    def knows(self, keys: Iterable[str]) -> bool:
        return self.known is None or self.known.issuperset(keys)

    def contradicted(self, value: dict[str, Any]) -> list[str]:
        return [
            key for key, allowed in self.tags.items() if key in value and value[key] not in allowed
        ]


def literal_json(value: Any) -> Any:
    return value.value if isinstance(value, Enum) else value


@lru_cache(1024)
def shape_of(kind: Any) -> Shape:
    fields = declared_fields(kind)
    origin = class_of(kind)
    tags = {
        key: list(map(literal_json, get_args(bare(field.kind))))
        for key, field in fields.items()
        if get_origin(bare(field.kind)) is Literal
    }
    config = getattr(origin, "__struct_config__", None)
    if config is not None and config.tag_field is not None:
        tags[config.tag_field] = [config.tag]
    known = frozenset({*fields, *tags})
    written = known - {key for key, field in fields.items() if not field.is_always_written}
    return Shape(_known_to_pydantic(origin, known) if is_pydantic(origin) else known, written, tags)


def _known_to_pydantic(kind: Any, keys: frozenset[str]) -> frozenset[str] | None:
    decorators = kind.__pydantic_decorators__
    if decorators.model_serializers or getattr(kind, "model_config", {}).get("extra") == "allow":
        return None
    computed = {field.info.alias or name for name, field in decorators.computed_fields.items()}
    read = {path[0] for paths in paths_read(kind).values() for path in paths}
    return keys | computed | read


class Members:
    """The members of a union, which it names by their indexes. Another type has one."""

    def __init__(self, kind: Any) -> None:
        self.kinds = list(map(bare, members_of(kind)))
        numbered = list(enumerate(self.kinds))
        self.shapes = {at: shape_of(member) for at, member in numbered if has_fields(member)}
        self._names = {
            at: class_of(member).__name__ for at, member in numbered if is_model(class_of(member))
        }
        self._holders = {
            container: [at for at, member in numbered if _may_hold(member, container)]
            for container in (dict, list)
        }
        self.is_choice = any(len(some) > 1 for some in self._holders.values())
        """Whether several members are written as objects, or several as arrays."""

    def named(self, name: str | None) -> list[int]:
        return [at for at, member_name in self._names.items() if member_name == name]

    def ranks(self, value: Any, name: str | None = None) -> list[list[int]]:
        """Return the members to try, in groups of falling priority.

        The first group with a member that fits decides, and must have only one. Raises `Mismatch`.
        """
        if len(named := self.named(name)) == 1:
            return [named]
        candidates_by_container = named or self._holders.get(type(value))
        if not candidates_by_container:
            candidates = (
                None if type(value) is str else type(value)
            )  # 1 is an int, though Decimal reads it
            return [
                [at]
                for at in sorted(
                    range(len(self.kinds)), key=lambda at: self.kinds[at] is not candidates
                )
            ]
        if len(candidates_by_container) == 1:
            return [candidates_by_container]
        models = self._models([at for at in candidates_by_container if at in self.shapes], value)
        others = [
            at
            for at in candidates_by_container
            if at not in self.shapes and _knows(self.kinds[at], value)
        ]
        if not models and not others:
            raise self._unknown(value)
        return [models, others]

    def _models(self, indexes: list[int], value: Any) -> list[int]:
        shapes = {at: self.shapes[at] for at in indexes}
        against = {at: shape.contradicted(value) for at, shape in shapes.items()}
        possible = [at for at in indexes if not against[at]]
        if knowing := [at for at in possible if shapes[at].knows(value)]:
            exact = [at for at in knowing if shapes[at].written <= value.keys()]
            best = [at for at in exact if shapes[at].known is not None] or exact or knowing
            return [at for at in best if len(best) == 1 or _knows(self.kinds[at], value)]
        deciding = {key for keys in against.values() for key in keys}
        tagged = [at for at in possible if deciding & shapes[at].tags.keys()]
        return tagged if len(tagged) == 1 else []

    def _unknown(self, value: Any) -> Mismatch:
        against = [
            shape.contradicted(value) for shape in self.shapes.values() if type(value) is dict
        ]
        if against and all(against):
            return Mismatch(
                f"no member of the union has {value[against[0][0]]!r:.60}", f".{against[0][0]}"
            )
        keys = f" ({', '.join(value):.200})" if type(value) is dict else ""
        return Mismatch(
            f"no member of the union has all of its fields{keys}; add the missing class or field,"
            " or tell the members apart by a field with a Literal"
        )

    def alike(self, indexes: Iterable[int]) -> Mismatch:
        names = " and ".join(name_of(self.kinds[at]) for at in indexes)
        return Mismatch(f"{names} fit alike; tell them apart by a field with a Literal")

    def likeliest(self, value: Any, name: str | None = None) -> Any:
        """The type by which to prepare a value for its reader, which may still reject it."""
        try:
            return next(self.kinds[at] for rank in self.ranks(value, name) for at in rank)
        except Mismatch:
            return Any


_MEMBERS: Final[dict[int, tuple[Any, Members]]] = {}
_MEMBERS_MAX: Final = 4_096


def members(kind: Any) -> Members:
    """Remembered by identity: `int | str` equals `str | int`, and some types have no hash."""
    known = _MEMBERS.get(id(kind))
    if known is None:
        if len(_MEMBERS) > _MEMBERS_MAX:
            _MEMBERS.clear()
        known = _MEMBERS[id(kind)] = kind, Members(kind)
    return known[1]


def _may_hold(kind: Any, container: type[Any]) -> bool:
    origin = class_of(kind)
    if has_fields(kind) or origin in MAPS:
        return container is dict
    if origin in LISTS or (isinstance(origin, type) and issubclass(origin, tuple)):
        return container is list
    return origin in (Any, object) or is_model(origin)


def places_of(value: Any) -> Iterable[tuple[Any, Any]]:
    return value.items() if isinstance(value, dict) else enumerate(value)


def _knows(kind: Any, value: Any) -> bool:
    """Whether a reader of this type would pass over no field, at any depth."""
    if type(value) not in (dict, list) or kind is Any or members(kind).is_choice:
        return True
    kind = members(kind).likeliest(value)
    if has_fields(kind) and not (type(value) is dict and shape_of(kind).knows(value)):
        return False
    return all(_knows(kind_at(kind, place), item) for place, item in places_of(value))
