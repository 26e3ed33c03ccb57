"""Plans, once for each class, which of its models certainly come back equal.

A plan admits a model whose values have exactly their declared types and meet their constraints.
Such a model is encoded by its library, and is not read back. A plan refuses nothing: whatever it
does not admit gets the full check of `checking`.

Plans are made from the libraries' own descriptions of a class, and only from the parts that are
listed here. A validator, a serializer, a hook or an option that is not listed leaves its place with
the empty plan.
"""

from __future__ import annotations

import operator
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import lru_cache, partial
from inspect import getattr_static
from types import MemberDescriptorType, NoneType
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

import msgspec
from msgspec import inspect

from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.models import with_pydantic
from aegis_cluster.wire.models.composed import is_for_msgspec
from aegis_cluster.wire.models.hints import class_of
from aegis_cluster.wire.models.kinds import is_model, is_pydantic, is_sqlmodel_table
from aegis_cluster.wire.models.writing import encoder_of

if TYPE_CHECKING:
    from aegis_cluster.wire.codec.source import Plan, Rule

type Test = Callable[[Any], Any]
type Schema = Mapping[str, Any]


def planned_json(model: Any, *, is_bare: bool = False) -> bytes | None:
    """Return the JSON of a model that fits the plan of its class, and None for any other."""
    kind: Any = type(model)
    with suppress(Exception):  # the full check words the error
        if codec.fits(plan_of(kind, is_bare), model):
            return encoder_of(kind)(model)
    return None


@lru_cache(1024)
def plan_of(kind: Any, is_bare: bool = False) -> Plan:
    """Return the plan of a model's class.

    is_bare: admit only models that have nothing beside their JSON, such as attributes that are no
        fields, or fields that Pydantic was not given.
    """
    with suppress(Exception):  # a class that its library cannot describe
        if is_pydantic(kind):
            return _PydanticPlanner(is_bare).plan(with_pydantic.core_schema_of(kind))
        if is_for_msgspec(kind):
            return _MsgspecPlanner(is_bare).plan(inspect.type_info(kind))
    return ()


# ---- what both libraries do alike


def _scalar(kind: type, tests: Iterable[Test] = ()) -> Plan:
    return (codec.ScalarRule(kind, tests),)


def _holding(rule: Rule, *parts: Plan) -> Plan:
    rule.parts.extend(parts)
    return (rule,)


def _any_json() -> Plan:
    items = codec.ItemsRule(list)
    entries = codec.DictRule(dict)
    scalars: tuple[type, ...] = (str, int, float, bool, NoneType)
    plan = (*map(codec.ScalarRule, scalars), items, entries)
    _holding(items, plan)
    _holding(entries, _scalar(str), plan)
    return plan


_ANY: Final = _any_json()
_NONE: Final = _scalar(NoneType)
_EXACT_AS_FLOAT: Final = range(-(2**53), 2**53).__contains__

_CONSTRAINTS: Final[dict[str, Callable[[Any], Test]]] = {
    "gt": lambda limit: partial(operator.lt, limit),
    "ge": lambda limit: partial(operator.le, limit),
    "lt": lambda limit: partial(operator.gt, limit),
    "le": lambda limit: partial(operator.ge, limit),
    "min_length": lambda limit: lambda value: len(value) >= limit,
    "max_length": lambda limit: lambda value: len(value) <= limit,
}


def _declared_scalar(kind: type, tests: Sequence[Test]) -> Plan:
    """An integer in the place of a float comes back as an equal float."""
    integers = _scalar(int, [_EXACT_AS_FLOAT, *tests]) if kind is float else ()
    return _scalar(kind, tests) + integers


def _enumeration(kind: Any) -> Plan:
    """Flags and `_missing_` make members whose values no reader knows."""
    if issubclass(kind, Flag) or getattr_static(kind, "_missing_") is not vars(Enum)["_missing_"]:
        return ()
    values = [member.value for member in kind]
    is_exact = all(
        member.value is member._value_ and kind(member.value) is member for member in kind
    )
    is_plain = any(codec.fits(_list_of(_scalar(base)), values) for base in (str, int))
    return (codec.Rule(kind),) if is_exact and is_plain else ()


def _list_of(items: Plan) -> Plan:
    return _holding(codec.ItemsRule(list), items)


def _literal(values: Sequence[Any]) -> Plan:
    present = [value for value in values if value is not None]
    kind, *others = {type(value) for value in present} or {NoneType}
    tests = [frozenset(present).__contains__]
    plan: Plan = ()
    if not others and kind in (str, int, bool):
        plan = _scalar(kind, tests)
    elif not others and issubclass(kind, str) and issubclass(kind, Enum) and _enumeration(kind):
        plan = (codec.Rule(kind, tests),) if all(one == one.value for one in present) else ()
    return plan + (_NONE if len(present) < len(values) else ())


def _keys(plan: Plan) -> Plan:
    """The part of a plan that also holds for the keys of dicts and the items of sets."""
    if plan is _ANY:
        return _scalar(str)
    if len(plan) != 1:
        return ()
    kind = plan[0].kind
    is_text = issubclass(kind, str) and (kind is str or not plan[0].tests)
    return plan if is_text or (kind in (int, UUID, date) and not plan[0].tests) else ()


def _collection(kind: type, tests: Iterable[Test], items: Plan) -> Plan:
    return _holding(codec.ItemsRule(kind, tests), items if kind in (list, tuple) else _keys(items))


def _union(members: Sequence[Plan]) -> Plan:
    """For a union in which the JSON of each member is read as that member."""
    if any(member is _ANY for member in members):
        return _ANY
    if sum(member is not _NONE for member in members) > 1:  # another may take the integers
        members = [plan[:1] if plan and plan[0].kind is float else plan for plan in members]
    rules = tuple(dict.fromkeys(rule for plan in members for rule in plan))
    return rules if len({rule.kind for rule in rules}) == len(rules) else ()


def _keeps_attributes(kind: Any, names: Iterable[str]) -> bool:
    """Whether a dataclass or a struct gives back what its fields were set to, and runs no code."""
    if not is_model(kind) or hasattr(kind, "__post_init__") or hasattr(kind, "__getattr__"):
        return False
    if kind.__getattribute__ is not object.__getattribute__:
        return False
    if not issubclass(kind, msgspec.Struct):
        is_frozen = "__dataclass_params__" in vars(kind) and kind.__dataclass_params__.frozen
        if kind.__new__ is not object.__new__:
            return False
        if not is_frozen and kind.__setattr__ is not object.__setattr__:
            return False
    for name in names:
        default = getattr_static(kind, name, None)
        is_descriptor = hasattr(default, "__get__") and type(default) is not MemberDescriptorType
        if is_descriptor or name.startswith("_"):
            return False
    return True


def _has_fields_in_dict(kind: Any, names: Iterable[str]) -> bool:
    """Reading fields from `__dict__` is faster than asking for each attribute."""
    defaults = (getattr_static(kind, name, None) for name in names)
    return bool(kind.__dictoffset__) and MemberDescriptorType not in map(type, defaults)


class _Planner:
    def __init__(self, is_bare: bool) -> None:
        self._is_bare = is_bare
        self._models: dict[int, Plan] = {}
        """By the identity of their descriptions, which may contain themselves."""

    def plan(self, node: Any) -> Plan:
        raise NotImplementedError

    def _model(
        self, node: Any, kind: Any, fields: Mapping[str, Any], tests: Iterable[Test] = ()
    ) -> Plan:
        """Return the plan of a model.

        fields: their descriptions, by the names of their attributes.
        """
        if id(node) not in self._models:
            names = frozenset(fields)
            is_base_model = hasattr(kind, "__pydantic_fields_set__")
            tests = list(tests)
            if self._is_bare and is_base_model:
                tests.append(lambda model: names <= model.__pydantic_fields_set__)
            elif self._is_bare and kind.__dictoffset__:
                tests.append(lambda model: names.issuperset(model.__dict__))
            in_dict = is_base_model or _has_fields_in_dict(kind, names)
            rule = codec.FieldsRule(
                kind, tests, map(sys.intern, fields), in_dict, allows_others=not is_base_model
            )
            self._models[id(node)] = (rule,)
            rule.parts.extend(map(self.plan, fields.values()))
        return self._models[id(node)]


# ---- dataclasses and structs

_MSGSPEC_SCALARS: Final[dict[type, type]] = {
    inspect.StrType: str,
    inspect.IntType: int,
    inspect.FloatType: float,
    inspect.BoolType: bool,
    inspect.BytesType: bytes,
    inspect.DecimalType: Decimal,
    inspect.UUIDType: UUID,
    inspect.DateTimeType: datetime,
    inspect.DateType: date,
    inspect.TimeType: time,
    inspect.TimeDeltaType: timedelta,
}
_MSGSPEC_COLLECTIONS: Final[dict[type, type]] = {
    inspect.ListType: list,
    inspect.VarTupleType: tuple,
    inspect.SetType: set,
    inspect.FrozenSetType: frozenset,
}
_MSGSPEC_CONSTRAINTS: Final[dict[str, Callable[[Any], Test]]] = _CONSTRAINTS | {
    "pattern": lambda pattern: re.compile(pattern).search,
    "tz": lambda is_aware: lambda value: (value.tzinfo is not None) is is_aware,
}


class _MsgspecPlanner(_Planner):
    def plan(self, node: Any) -> Plan:
        match node:
            case inspect.Metadata():
                return self.plan(node.type)
            case inspect.AnyType():
                return _ANY
            case inspect.NoneType():
                return _NONE
            case inspect.EnumType():
                return _enumeration(node.cls)
            case inspect.LiteralType():
                return _literal(node.values)
            case inspect.UnionType():  # msgspec takes only unions whose JSON shows the member
                return _union([self.plan(member) for member in node.types])
            case inspect.TupleType():
                return _holding(codec.TupleRule(tuple), *map(self.plan, node.item_types))
            case inspect.DataclassType() | inspect.StructType():
                kind = class_of(node.cls)
                fields = {field.name: field.type for field in node.fields}
                return self._model(node, kind, fields) if _keeps_attributes(kind, fields) else ()
        return self._constrained(node)

    def _constrained(self, node: Any) -> Plan:
        limits = {
            name: limit
            for name, limit in msgspec.structs.asdict(node).items()
            if limit is not None and not name.endswith("_type")
        }
        if not limits.keys() <= _MSGSPEC_CONSTRAINTS.keys():
            return ()
        tests = [_MSGSPEC_CONSTRAINTS[name](limit) for name, limit in limits.items()]
        if isinstance(node, inspect.FloatType) and not all(map(_is_float, limits.values())):
            return ()
        if kind := _MSGSPEC_SCALARS.get(type(node)):
            return _declared_scalar(kind, tests)
        if kind := _MSGSPEC_COLLECTIONS.get(type(node)):
            return _collection(kind, tests, self.plan(node.item_type))
        if isinstance(node, inspect.DictType):
            keys = _keys(self.plan(node.key_type))
            return _holding(codec.DictRule(dict, tests), keys, self.plan(node.value_type))
        return ()


def _is_float(limit: float) -> bool:
    """Whether msgspec's limit for floats, which is one itself, is the declared one."""
    return float(limit) == limit


# ---- Pydantic's models

_PYDANTIC_SCALARS: Final[dict[str, type]] = {
    "str": str,
    "int": int,
    "float": float,
    "bool": bool,
    "decimal": Decimal,
    "uuid": UUID,
    "datetime": datetime,
    "date": date,
    "time": time,
    "timedelta": timedelta,
}
_PYDANTIC_COLLECTIONS: Final[dict[str, type]] = {"list": list, "set": set, "frozenset": frozenset}
_LENGTHS: Final = ("min_length", "max_length")
_SCALAR_CONSTRAINTS: Final = frozenset(
    {*_CONSTRAINTS, "multiple_of", "pattern", "max_digits", "decimal_places", "version"}
    | {"tz_constraint"}
)
_HARMLESS_KEYS: Final = frozenset(
    {"type", "ref", "metadata", "strict", "frozen", "allow_inf_nan", "microseconds_precision"}
)
_KEYS: Final[dict[str, Iterable[str]]] = {
    **dict.fromkeys(_PYDANTIC_SCALARS, _SCALAR_CONSTRAINTS),
    **dict.fromkeys(_PYDANTIC_COLLECTIONS, ("items_schema", *_LENGTHS)),
    "any": (),
    "none": (),
    "nullable": ("schema",),
    "default": ("schema", "default", "default_factory", "default_factory_takes_data"),
    "definitions": ("schema", "definitions"),
    "definition-ref": ("schema_ref",),
    "enum": ("cls", "members", "sub_type"),
    "literal": ("expected",),
    "tuple": ("items_schema", "variadic_item_index", *_LENGTHS),
    "dict": ("keys_schema", "values_schema", *_LENGTHS),
    "union": ("choices",),
    "tagged-union": ("choices", "discriminator", "from_attributes"),
    "model": ("cls", "schema", "config", "generic_origin"),
    "model-fields": ("fields", "model_name"),
    "model-field": ("schema", "validation_alias", "serialization_alias"),
    "dataclass": ("cls", "schema", "config", "generic_origin", "fields", "slots"),
    "dataclass-args": ("fields", "dataclass_name"),
    "dataclass-field": (
        "name", "schema", "validation_alias", "serialization_alias", "init", "kw_only",
    ),
}  # fmt: skip
"""The parts of Pydantic's core schema that plans understand, with their keys."""
_OFF_KEYS: Final = frozenset(
    {"custom_init", "root_model", "post_init", "computed_fields", "collect_init_only"}
    | {"init_only", "serialization_exclude"}
)
"""These are understood while their value is false."""
_HARMLESS_CONFIG: Final = frozenset(
    {"title", "strict", "extra_fields_behavior", "from_attributes", "revalidate_instances"}
    | {"validate_default", "validate_by_name", "validate_by_alias", "serialize_by_alias"}
    | {"loc_by_alias", "hide_input_in_errors", "cache_strings", "allow_inf_nan"}
)


def _is_understood(schema: Schema) -> bool:
    if schema["type"] not in _KEYS:
        return False
    others = schema.keys() - _HARMLESS_KEYS - set(_KEYS[schema["type"]])
    config = schema.get("config", {})
    return (
        all(key in _OFF_KEYS and not schema[key] for key in others)
        and config.keys() <= _HARMLESS_CONFIG
        and config.get("validate_by_alias", True)
        and schema.get("init", True)
        and schema.get("validation_alias") == schema.get("serialization_alias")
    )


class _PydanticPlanner(_Planner):
    def __init__(self, is_bare: bool) -> None:
        super().__init__(is_bare)
        self._definitions: dict[str, Schema] = {}

    def plan(self, node: Schema) -> Plan:
        if not _is_understood(node):
            return ()
        match node["type"]:
            case "any":
                return _ANY
            case "none":
                return _NONE
            case "default":  # every field is written, so no default is used
                return self.plan(node["schema"])
            case "nullable":
                return _union([self.plan(node["schema"]), _NONE])
            case "definitions":
                self._definitions |= {part["ref"]: part for part in node["definitions"]}
                return self.plan(node["schema"])
            case "definition-ref":
                return self.plan(self._definitions[node["schema_ref"]])
            case "enum":
                return _enumeration(node["cls"])
            case "literal":
                return _literal(node["expected"])
            case "union":
                return self._scalar_union(node["choices"])
            case "tagged-union" if not callable(node["discriminator"]):
                return _union([self.plan(choice) for choice in node["choices"].values()])
            case "model" | "dataclass":
                return self._class(node)
            case name if name in _PYDANTIC_SCALARS:
                return _declared_scalar(_PYDANTIC_SCALARS[name], _constraints_of(node))
        return self._collection(node)

    def _scalar_union(self, choices: Sequence[Any]) -> Plan:
        """Pydantic prefers the member that has exactly the type of a JSON value."""
        plain = [{"type": name} for name in ("str", "int", "float", "bool")]
        if not all(choice in plain for choice in choices):
            return ()
        return _union([self.plan(choice) for choice in choices])

    def _collection(self, node: Schema) -> Plan:
        tests = [_CONSTRAINTS[name](node[name]) for name in _LENGTHS if name in node]
        if kind := _PYDANTIC_COLLECTIONS.get(node["type"]):
            return _collection(kind, tests, self._part(node, "items_schema"))
        if node["type"] == "dict":
            keys = _keys(self._part(node, "keys_schema"))
            return _holding(codec.DictRule(dict, tests), keys, self._part(node, "values_schema"))
        if node["type"] == "tuple":
            items = [self.plan(item) for item in node["items_schema"]]
            if "variadic_item_index" not in node:
                return _holding(codec.TupleRule(tuple, tests), *items)
            return _collection(tuple, tests, items[0]) if len(items) == 1 else ()
        return ()

    def _part(self, node: Schema, key: str) -> Plan:
        return self.plan(node[key]) if key in node else _ANY

    def _class(self, node: Schema) -> Plan:
        kind = node["cls"]
        inner = node["schema"]
        if not _is_understood(inner) or not is_model(kind) or is_sqlmodel_table(kind):
            return ()
        fields = inner["fields"]
        tests: list[Test] = []
        takes_extras = node.get("config", {}).get("extra_fields_behavior") == "allow"
        if node["type"] == "dataclass":
            fields = {field["name"]: field for field in fields}
            if takes_extras or not _keeps_attributes(kind, fields):
                return ()
        elif kind.__new__ is not object.__new__:
            return ()
        elif takes_extras:
            tests.append(lambda model: not model.__pydantic_extra__)
        keys = {field.get("serialization_alias", name) for name, field in fields.items()}
        if len(keys) < len(fields) or not all(map(_is_understood, fields.values())):
            return ()
        schemas = {name: field["schema"] for name, field in fields.items()}
        return self._model(node, kind, schemas, tests)


def _constraints_of(schema: Schema) -> list[Test]:
    """Let Pydantic judge a scalar, since its patterns and its counts of digits are its own."""
    from pydantic_core import SchemaValidator

    if not schema.keys() & _SCALAR_CONSTRAINTS:
        return []
    return [SchemaValidator(schema).isinstance_python]
