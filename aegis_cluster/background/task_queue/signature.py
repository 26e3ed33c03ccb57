"""Checks the arguments and the result of a task by the annotations of its function.

The rule it protects: a worker calls the function with values of the annotated types, and the caller
gets a result of the annotated type. What would not arrive so is refused before it is stored.
"""

from __future__ import annotations

import inspect
import typing
from functools import cached_property
from typing import TYPE_CHECKING, Any

import msgspec

from aegis_cluster.errors import CorruptRecord, Misuse, UnsupportedPayload
from aegis_cluster.wire.models.reading import Model
from aegis_cluster.wire.payload import decode_payload, encode_payload

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


class _Fields:
    """Named values with types, which are stored as a JSON object."""

    def __init__(self, name: str, types: Mapping[str, Any]) -> None:
        # A class of this package would not count as a model (an application's payload type).
        self._struct = msgspec.defstruct(
            name, list(types.items()), module="tasks", forbid_unknown_fields=True
        )
        self._model = Model(self._struct)

    def encode(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Encode the arguments of a call. Raises `UnsupportedPayload`."""
        struct = self._struct(**values)
        try:
            self._model.check(struct)
        except CorruptRecord as error:
            raise UnsupportedPayload(f"Nothing is stored, because {error}.") from error
        encoded: dict[str, Any] = decode_payload(*encode_payload(struct))
        return encoded

    def decode(self, encoded: object) -> dict[str, Any]:
        """Decode the arguments of a call. Raises `CorruptRecord`."""
        return msgspec.structs.asdict(self._model.convert(encoded))


class TaskSignature:
    """The types of one function. They are read at the first use, when its module is complete."""

    def __init__(self, function: Callable[..., object], name: str) -> None:
        self.function = function
        self.name = name
        self._signature = inspect.signature(function)

    def check(self) -> None:
        """Raise `Misuse` for annotations that cannot be stored as JSON."""
        _ = self._arguments, self._result

    def encode_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return the payload of a call. Raises `TypeError` as the call would, `Misuse` and
        `UnsupportedPayload`."""
        self.check()
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        values = dict(bound.arguments)
        for name, parameter in self._signature.parameters.items():
            if parameter.kind is parameter.VAR_POSITIONAL:
                values[name] = list(values[name])
        return self._arguments.encode(values)

    def decode_arguments(self, payload: object) -> inspect.BoundArguments:
        """Parameters that were added since the call get their defaults. Raises `CorruptRecord`."""
        bound = self._signature.bind_partial()
        bound.apply_defaults()
        if isinstance(payload, dict):
            added = {name: value for name, value in bound.arguments.items() if name not in payload}
            payload = {name: msgspec.to_builtins(value) for name, value in added.items()} | payload
        bound.arguments = self._arguments.decode(payload)
        return bound

    def encode_result(self, result: object) -> object:
        """Encode the function's result. Raises `UnsupportedPayload`."""
        return self._result.encode({"result": result})["result"]

    def decode_result(self, stored: object) -> Any:
        """Decode a stored result. Raises `CorruptRecord`."""
        return self._result.decode({"result": stored})["result"]

    @cached_property
    def _hints(self) -> dict[str, Any]:
        try:
            return typing.get_type_hints(self.function, include_extras=True)
        except NameError as error:
            raise Misuse(
                f"The annotations of the task {self.name} cannot be read: {error}. Define or"
                " import its types at the top of its module."
            ) from error

    @cached_property
    def _arguments(self) -> _Fields:
        types: dict[str, Any] = {}
        for name, parameter in self._signature.parameters.items():
            kind = self._hints.get(name, Any)
            if parameter.kind is parameter.VAR_POSITIONAL and kind is not Any:
                kind = list[kind]  # type: ignore[valid-type]
            elif parameter.kind is parameter.VAR_KEYWORD and kind is not Any:
                kind = dict[str, kind]  # type: ignore[valid-type]
            types[name] = kind
        return _Fields(self.name, types)

    @cached_property
    def _result(self) -> _Fields:
        return _Fields(self.name, {"result": self._hints.get("return", Any)})
