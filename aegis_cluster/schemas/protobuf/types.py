"""The types of Protobuf files by their full names, and the linking that protoc has not done."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from google.protobuf.descriptor_pb2 import DescriptorProto

from aegis_cluster.schemas.model import InvalidSchema
from aegis_cluster.schemas.protobuf.text import FieldProto


class DeclaredType(NamedTuple):
    """The descriptors of a message or enum, and of its file."""

    proto: Any
    file: Any


def types_of(files: Iterable[Any]) -> dict[str, DeclaredType]:
    """Return the types of these files by name. Raises `InvalidSchema`."""
    types: dict[str, DeclaredType] = {}
    for file in files:
        for name, proto in _declared(_scope(file), file.message_type, file.enum_type):
            if name in types:
                raise InvalidSchema(f"{name[1:]} is defined twice.")
            types[name] = DeclaredType(proto, file)
    return types


def messages_of(file: Any) -> Iterator[tuple[str, Any]]:
    """The messages of a file with their full names, also those that stand for maps."""
    declared = _declared(_scope(file), file.message_type, ())
    return ((name, proto) for name, proto in declared if isinstance(proto, DescriptorProto))


def link(file: Any, types: Mapping[str, DeclaredType]) -> None:
    """Replace the names of types by full ones. One that is not defined counts as a message. Raises
    `InvalidSchema` for what could not be compared."""
    for scope, owner in [(_scope(file), file), *messages_of(file)]:
        fields = () if owner is file else owner.field
        if len({field.number for field in fields}) < len(fields):
            raise InvalidSchema(f"{scope[1:]} has two fields with one number.")
        for field in fields:
            is_member = field.HasField("oneof_index")
            if is_member and not 0 <= field.oneof_index < len(owner.oneof_decl):
                raise InvalidSchema(f"The oneof of the field {field.name!r} is not defined.")
        for field in [*fields, *owner.extension]:
            if field.extendee:
                field.extendee = _full(field.extendee, scope, types)
            if field.type_name:
                field.type_name = _full(field.type_name, scope, types)
                declared = types.get(field.type_name)
                if declared and not isinstance(declared.proto, DescriptorProto):
                    field.type = FieldProto.TYPE_ENUM
                elif field.type != FieldProto.TYPE_GROUP and (
                    declared or not field.HasField("type")
                ):
                    field.type = FieldProto.TYPE_MESSAGE
    for method in (method for service in file.service for method in service.method):
        method.input_type = _full(method.input_type, _scope(file), types)
        method.output_type = _full(method.output_type, _scope(file), types)


def _scope(file: Any) -> str:
    return f".{file.package}" if file.package else ""


def _declared(scope: str, messages: Any, enums: Any) -> Iterator[tuple[str, Any]]:
    for enum in enums:
        yield f"{scope}.{enum.name}", enum
    for message in messages:
        name = f"{scope}.{message.name}"
        yield name, message
        yield from _declared(name, message.nested_type, message.enum_type)


def _full(name: str, scope: str, types: Mapping[str, DeclaredType]) -> str:
    """Look for a type as Protobuf does: in the innermost scope first."""
    if name.startswith("."):
        return name
    while f"{scope}.{name}" not in types and scope:
        scope = scope.rpartition(".")[0]
    return f"{scope}.{name}"
