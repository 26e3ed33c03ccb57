"""Checks and converts the arguments and the result of a task by the annotations of its function.

The rule it protects: a worker calls the function with the arguments that the caller gave and no
others, as values of the annotated types. What would not arrive so is refused before it is stored.
"""

from __future__ import annotations

import inspect
import json
import typing
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache
from inspect import BoundArguments, Signature
from pathlib import PurePath
from types import NoneType, SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

import msgspec

from aegis_cluster.background.task_queue import model_fields, paths
from aegis_cluster.background.task_queue.decorators import VARIADIC, without_supplied
from aegis_cluster.basics import signatures
from aegis_cluster.client.subscriptions.definitions import describe_type
from aegis_cluster.client.tasks.results import with_lists
from aegis_cluster.errors import CorruptRecord, Misuse, UnsupportedPayload
from aegis_cluster.wire.models.hints import all_parts, has_fields
from aegis_cluster.wire.models.kinds import is_model
from aegis_cluster.wire.models.reading import Model
from aegis_cluster.wire.payload import decode_payload, encode_payload
from aegis_cluster.wire.task_header import FUNCTION_HEADER

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

UNSET_HEADER: Final = "aegis-unset"
"""A JSON list of paths; see `model_fields`. Callers before release 0.7 do not send it."""
_TYPED_DEFAULTS: Final = (date, time, timedelta, Decimal, UUID, PurePath, Enum)


class EncodedCall(NamedTuple):
    payload: dict[str, Any]
    headers: dict[str, str]


class _Fields:
    """Named values with types, which are stored as a JSON object."""

    def __init__(self, name: str, types: Mapping[str, Any]) -> None:
        stored = [(key, paths.stored_type(kind)) for key, kind in types.items()]
        # A class of this package would not count as a model (an application's payload type).
        self._struct = msgspec.defstruct(name, stored, module="tasks")
        self._model = Model(self._struct)
        self._with_paths = {key: kind for key, kind in types.items() if paths.has_paths(kind)}
        self._has_models = any(has_fields(part) for _, kind in stored for part in all_parts(kind))

    def encode(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the values as JSON has them. Raises `UnsupportedPayload`."""
        texts = {key: paths.as_text(values[key]) for key in self._with_paths}
        struct = self._struct(**{**values, **texts})
        value, headers = encode_payload(struct)
        try:
            self._model.check_encoded(struct, value, headers)
        except CorruptRecord as error:
            raise UnsupportedPayload(f"Nothing is stored, because {error}.") from error
        encoded: dict[str, Any] = decode_payload(value, headers)
        return encoded

    def encode_given(self, values: Mapping[str, Any]) -> EncodedCall:
        """Like `encode`, and keep the unset fields of models unset."""
        payload = self.encode(values)
        if not self._has_models:
            return EncodedCall(payload, {})
        given = self._struct(**values)
        whole = self._model.convert(payload)
        if model_fields.drop_unset(given, payload) and not self._gives(payload, whole):
            payload = self.encode(values)
        # Such as computed fields, and those of a subclass, which no worker needs.
        ignored = {path.pattern for path in model_fields.ignored_fields(whole, payload)}
        unset = [*model_fields.unset_paths(given, payload), *sorted(ignored)]
        return EncodedCall(payload, {UNSET_HEADER: json.dumps(unset)})

    def _gives(self, payload: dict[str, Any], struct: object) -> bool:
        with suppress(CorruptRecord, UnsupportedPayload):
            return encode_payload(self._model.convert(payload)) == encode_payload(struct)
        return False

    def decode(self, encoded: object, unset: Collection[str] | None = None) -> dict[str, Any]:
        """Undo `encode`. Raises `CorruptRecord`, also if a field of a model would be lost."""
        struct = self._model.convert(encoded)
        if unset is not None:
            for path in model_fields.ignored_fields(struct, encoded):
                if not path.is_in(unset):
                    field = path.exact[1:].replace("/", ".")
                    raise CorruptRecord(f"{self._model} does not know the field {field:.100}")
            model_fields.mark_unset(struct, encoded, unset)
        return self._values_of(struct)

    def decode_counting(self, name: str, stored: object) -> tuple[Any, int]:
        """Decode one value, and count the fields of it that its type does not know."""
        struct = self._model.convert(encoded := {name: stored})
        ignored = model_fields.ignored_fields(struct, encoded) if self._has_models else ()
        return self._values_of(struct)[name], len({path.pattern for path in ignored})

    def _values_of(self, struct: Any) -> dict[str, Any]:
        values = msgspec.structs.asdict(struct)
        return values | {
            key: paths.restored(values[key], kind) for key, kind in self._with_paths.items()
        }


class TaskSignature:
    """The parameters and types of one function."""

    def __init__(self, function: Callable[..., object], name: str) -> None:
        self.function = function
        self.name = name
        self._signature = signatures.signature(function)
        self._outer = without_supplied(function)
        self._fields: dict[frozenset[str], _Fields] = {}

    def check(self) -> None:
        """Raise `Misuse` for annotations that cannot be stored as JSON."""
        _ = self._forms, self._result

    def check_result(self) -> None:
        """Like `check`, for the result alone."""
        _ = self._result

    def check_declaration(self) -> None:
        """Like `check`, but wait for the first use if its module may yet define a type."""
        with suppress(NameError):
            for name in (*self._signature.parameters, "return"):
                self._annotation(name)
            self.check()

    def parameters(self) -> dict[str, dict[str, Any]]:
        """Describe the parameters that a caller can give. Raises `Misuse`."""
        return {
            name: {"type": describe_type(self._types[name]), "required": _is_required(form, name)}
            for form in self._forms[:1]
            for name in form.parameters
            if name in self._types
        }

    def describe(self) -> str:
        listed = (
            f"{name}: {parameter['type']}{'' if parameter['required'] else ' = …'}"
            for name, parameter in self.parameters().items()
        )
        return f"({', '.join(listed)})"

    def encode_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> EncodedCall:
        """Encode a call. Raises `TypeError` as it would, `Misuse` and `UnsupportedPayload`."""
        self.check()
        *others, last = self._forms
        for form in others:
            with suppress(TypeError, UnsupportedPayload):
                return self._encode(form.bind(*args, **kwargs))
        return self._encode(last.bind(*args, **kwargs))

    def check_names(self, payload: Mapping[str, Any]) -> Signature:
        """Return the form that takes these arguments, without running any of the application's
        code. Raises `CorruptRecord`."""
        for form in self._forms:
            parameters = form.parameters
            unknown = [key for key in payload if key not in parameters or key not in self._types]
            missing = [key for key in parameters if key not in payload and _is_required(form, key)]
            if not (unknown or missing):
                return form
        if unknown:
            raise CorruptRecord(f"{self.name} has no parameter {unknown[0]!r:.100}")
        raise CorruptRecord(f"the call of {self.name} lacks the argument {missing[0]!r}")

    def decode_arguments(
        self, payload: Mapping[str, Any], headers: Mapping[str, Any]
    ) -> BoundArguments:
        """Convert a call. Raises `CorruptRecord` if this version cannot take it."""
        bound = self.check_names(payload).bind_partial()
        given = self._fields_for(payload).decode(payload, _unset_in(headers))
        bound.arguments = given
        # An argument without a keyword needs all those before it.
        is_needed = False
        for name, parameter in reversed([*bound.signature.parameters.items()]):
            if is_needed:
                given.setdefault(name, parameter.default)
            elif name in given:
                is_needed = parameter.kind in (parameter.POSITIONAL_ONLY, parameter.VAR_POSITIONAL)
        return bound

    def encode_result(self, result: object) -> object:
        """Check and convert a result. Raises `UnsupportedPayload`."""
        if type(result) in self._results_as_they_are:
            return result
        try:
            return self._result.encode({"result": result})["result"]
        except UnsupportedPayload:
            return self._result.encode({"result": with_lists(result)})["result"]

    def decode_result(self, stored: object) -> Any:
        """Undo `encode_result`. Raises `CorruptRecord`."""
        return self._result.decode({"result": stored})["result"]

    def decode_stored_result(self, stored: object) -> tuple[Any, int]:
        """Like `decode_result`, with the number of fields that the type does not know."""
        if type(stored) in self._results_as_they_are:
            return stored, 0
        return self._result.decode_counting("result", stored)

    def _encode(self, bound: BoundArguments) -> EncodedCall:
        values = {}
        for name, value in bound.arguments.items():
            parameter = bound.signature.parameters[name]
            if name in self._types:
                values[name] = list(value) if parameter.kind is parameter.VAR_POSITIONAL else value
            elif value is not parameter.default:
                raise UnsupportedPayload(f"{self._why_unstorable(name)} Leave the argument out.")
        payload, headers = self._fields_for(values).encode_given(values)
        return EncodedCall(payload, {FUNCTION_HEADER: self.name, **headers})

    def _fields_for(self, names: Collection[str]) -> _Fields:
        key = frozenset(names)
        if key not in self._fields:
            types = {name: kind for name, kind in self._types.items() if name in key}
            self._fields[key] = _Fields(self.name, types)
        return self._fields[key]

    @cached_property
    def _forms(self) -> list[Signature]:
        """The ways to call it: with all parameters, or without those that a decorator supplies."""
        forms = [self._signature] + [self._outer] * (self._outer != self._signature)
        unstorable = [
            [key for key in form.parameters if key not in self._types and _is_required(form, key)]
            for form in forms
        ]
        if all(unstorable):
            raise Misuse(
                f"{self._why_unstorable(unstorable[-1][0])} Pass a value that JSON can hold, such"
                " as an ID, or give the parameter a default."
            )
        return [form for form, names in zip(forms, unstorable, strict=True) if not names]

    @cached_property
    def _types(self) -> dict[str, Any]:
        """The types of the parameters that can be stored."""
        parameters = self._signature.parameters
        return {name: self._type_of(name) for name in parameters if not self._why_unstorable(name)}

    @cached_property
    def _result(self) -> _Fields:
        if why := self._why_unstorable("return"):
            raise Misuse(why)
        return _Fields(self.name, {"result": self._annotation("return")})

    @cached_property
    def _results_as_they_are(self) -> tuple[type, ...]:
        """The types of results that need no conversion. Raises `Misuse`."""
        self.check_result()
        declared = self._annotation("return")
        return tuple([kind for kind in (NoneType, bool, int) if declared in (kind, Any)])

    def _why_unstorable(self, name: str) -> str:
        is_result = name == "return"
        what = f"The {'result' if is_result else f'parameter {name}'} of the task {self.name}"
        try:
            _Fields(self.name, {"value": (self._annotation if is_result else self._type_of)(name)})
        except NameError as error:
            return (
                f"{what} has an annotation that cannot be read: {error}. Define or import its"
                " types at the top of its module."
            )
        except Misuse as error:
            why = str(error.__cause__).partition("\n")[0].removeprefix("field `value`: ")
            return f"{what} cannot be stored: {why.rstrip('.')}."
        return ""

    def _type_of(self, name: str) -> Any:
        parameter = self._signature.parameters[name]
        default = parameter.default
        kind = self._annotation(name)
        if parameter.annotation is parameter.empty and _has_own_type(default):
            numbers = int | float | None if isinstance(default, timedelta) else None
            return type(default) | numbers
        if kind is Any:
            return Any
        if parameter.kind is parameter.VAR_POSITIONAL:
            return list[kind]  # type: ignore[valid-type]
        if parameter.kind is parameter.VAR_KEYWORD:
            return dict[str, kind]  # type: ignore[valid-type]
        return kind | None if default is None and kind is not object else kind

    def _annotation(self, name: str) -> Any:
        """Evaluate one annotation, whatever the others are. Raises `NameError`."""
        inner = inspect.unwrap(self.function)
        annotations = signatures.annotations_of(self.function)
        if name not in annotations:
            return Any
        holder = SimpleNamespace(__annotations__={name: annotations[name]})
        generics = {item.__name__: item for item in getattr(inner, "__type_params__", ())}
        namespace = getattr(inner, "__globals__", {})
        return typing.get_type_hints(holder, namespace, generics, include_extras=True)[name]


def decode_as(kind: Any, stored: object) -> tuple[Any, int]:
    """Convert a decoded payload to a type, and count the fields that this does not know. Raises
    `CorruptRecord`, and `Misuse` for the type."""
    return _fields_of(kind).decode_counting("value", stored)


@lru_cache(maxsize=256)
def _fields_of(kind: Any) -> _Fields:
    return _Fields("signal", {"value": kind})


def _is_required(form: Signature, name: str) -> bool:
    parameter = form.parameters[name]
    return parameter.default is parameter.empty and parameter.kind not in VARIADIC


def _has_own_type(default: object) -> bool:
    """Whether the default of a parameter without an annotation has a type that JSON lacks."""
    is_typed = isinstance(default, _TYPED_DEFAULTS) or is_model(type(default))
    return is_typed and not isinstance(default, str | int)


def _unset_in(headers: Mapping[str, Any]) -> set[str] | None:
    with suppress(KeyError, ValueError, TypeError):
        return msgspec.json.decode(headers[UNSET_HEADER], type=set[str])
    return None
