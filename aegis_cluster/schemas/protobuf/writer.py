"""Writes a `FileDescriptorProto` as the text of a `.proto` file."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from google.protobuf import text_encoding, text_format

from aegis_cluster.schemas.protobuf.text import (
    ENUM_NUMBER_MAX,
    FIELD_NUMBER_MAX,
    LABELS,
    SCALARS,
    FieldProto,
)


def write_proto(file: Any) -> str:
    """The text of a file. Groups, editions and options that its class does not know get lost."""
    lines = [f'syntax = "{file.syntax or "proto2"}";']
    if file.package:
        lines.append(f"package {file.package};")
    lines.append("")
    for number, name in enumerate(file.dependency):
        kind = "public " if number in file.public_dependency else ""
        kind = "weak " if number in file.weak_dependency else kind
        lines.append(f"import {kind}{_quoted(name)};")
    lines += [f"option {option};" for option in _written_options(file.options)]
    for enum in file.enum_type:
        lines += ["", *_written_enum(enum)]
    for message in file.message_type:
        lines += ["", *_written_message(message, file.syntax)]
    for service in file.service:
        lines += ["", *_written_service(service)]
    lines += _written_extensions(file.extension, file.syntax)
    return "\n".join(lines) + "\n"


def _written_message(message: Any, syntax: str) -> Iterator[str]:
    maps = {nested.name: nested for nested in message.nested_type if nested.options.map_entry}
    yield f"message {message.name} {{"
    inner: list[str] = [f"option {option};" for option in _written_options(message.options)]
    reserved = [_range(span, 1, FIELD_NUMBER_MAX) for span in message.reserved_range]
    inner += _reserved_lines(reserved, message.reserved_name)
    inner += [f"extensions {_range(ids, 1, FIELD_NUMBER_MAX)};" for ids in message.extension_range]
    oneofs: dict[int, list[Any]] = {}
    for field in message.field:
        if field.HasField("oneof_index"):
            oneofs.setdefault(field.oneof_index, []).append(field)
    for field in message.field:
        if not field.HasField("oneof_index") or field.proto3_optional:
            inner.append(_written_field(field, maps, syntax))
        elif fields := oneofs.pop(field.oneof_index, None):
            oneof = message.oneof_decl[field.oneof_index]
            members = [_written_field(member, maps, syntax, is_unlabeled=True) for member in fields]
            options = [f"option {option};" for option in _written_options(oneof.options)]
            inner += [f"oneof {oneof.name} {{", *_indented([*options, *members]), "}"]
    for enum in message.enum_type:
        inner += _written_enum(enum)
    for nested in message.nested_type:
        if nested.name not in maps:
            inner += _written_message(nested, syntax)
    inner += _written_extensions(message.extension, syntax)
    yield from _indented(inner)
    yield "}"


def _written_field(
    field: Any, maps: dict[str, Any], syntax: str, *, is_unlabeled: bool = False
) -> str:
    entry = maps.get(field.type_name.rpartition(".")[2])
    if entry is not None:
        label = ""
        kind = f"map<{_type_text(entry.field[0])}, {_type_text(entry.field[1])}>"
    else:
        names = {number: name for name, number in LABELS.items()}
        label = f"{names[field.label]} "
        kind = _type_text(field)
        is_implied = syntax == "proto3" and label == "optional " and not field.proto3_optional
        if is_unlabeled or is_implied:
            label = ""
    options = []
    if field.HasField("default_value"):
        value = field.default_value
        if field.type == FieldProto.TYPE_STRING:
            value = _quoted(value)
        elif field.type == FieldProto.TYPE_BYTES:
            value = f'"{value}"'  # a descriptor has it with escapes
        options.append(f"default = {value}")
    if field.HasField("json_name") and field.json_name != json_name(field.name):
        options.append(f"json_name = {_quoted(field.json_name)}")
    options += _written_options(field.options)
    return f"{label}{kind} {field.name} = {field.number}{_bracketed(options)};"


def _type_text(field: Any) -> str:
    names = {number: name for name, number in SCALARS.items()}
    return field.type_name or names[field.type]


def _written_enum(enum: Any) -> Iterator[str]:
    yield f"enum {enum.name} {{"
    inner = [f"option {option};" for option in _written_options(enum.options)]
    inner += [
        f"{value.name} = {value.number}{_bracketed(_written_options(value.options))};"
        for value in enum.value
    ]
    reserved = [_range(span, 0, ENUM_NUMBER_MAX) for span in enum.reserved_range]
    inner += _reserved_lines(reserved, enum.reserved_name)
    yield from _indented(inner)
    yield "}"


def _written_service(service: Any) -> Iterator[str]:
    yield f"service {service.name} {{"
    inner = [f"option {option};" for option in _written_options(service.options)]
    for method in service.method:
        takes = f"{'stream ' * method.client_streaming}{method.input_type}"
        gives = f"{'stream ' * method.server_streaming}{method.output_type}"
        options = [f"option {option};" for option in _written_options(method.options)]
        end = [" {", *_indented(options), "}"] if options else [";"]
        inner += [f"rpc {method.name} ({takes}) returns ({gives}){end[0]}", *end[1:]]
    yield from _indented(inner)
    yield "}"


def _written_extensions(fields: Any, syntax: str) -> Iterator[str]:
    for field in fields:
        yield f"extend {field.extendee} {{"
        yield from _indented([_written_field(field, {}, syntax)])
        yield "}"


def _written_options(options: Any) -> list[str]:
    written = []
    for known, value in options.ListFields():
        if known.name == "uninterpreted_option":
            written += [_uninterpreted(option) for option in value]
        elif known.name != "map_entry":
            name = f"({known.full_name})" if known.is_extension else known.name
            values = value if known.is_repeated else [value]
            written += [f"{name} = {_written_value(known, item)}" for item in values]
    return written


def _written_value(known: Any, value: Any) -> str:
    if known.message_type is not None:
        return f"{{ {text_format.MessageToString(value, as_one_line=True)} }}"
    if known.enum_type is not None:
        return str(known.enum_type.values_by_number[value].name)
    if isinstance(value, bytes):
        return f'"{text_encoding.CEscape(value, as_utf8=False)}"'
    return _quoted(value) if isinstance(value, str) else str(value).lower()


def _uninterpreted(option: Any) -> str:
    name = ".".join(
        f"({part.name_part})" if part.is_extension else part.name_part for part in option.name
    )
    known, value = next(pair for pair in option.ListFields() if pair[0].name != "name")
    if known.name == "aggregate_value":
        value = f"{{ {value} }}"
    elif known.name == "string_value":
        value = _quoted(value.decode(errors="replace"))
    return f"{name} = {value}"


def _reserved_lines(ranges: list[str], names: Any) -> Iterator[str]:
    if ranges:
        yield f"reserved {', '.join(ranges)};"
    if names:
        yield f"reserved {', '.join(map(_quoted, names))};"


def _range(span: Any, beyond: int, most: int) -> str:
    """Format a range of numbers. `beyond` is 1 if its end is exclusive; `most` is written "max"."""
    start = span.start
    end = span.end - beyond
    if start == end:
        return str(start)
    return f"{start} to {'max' if end == most else end}"


def json_name(name: str) -> str:
    first, *rest = name.split("_")
    return first + "".join(part[:1].upper() + part[1:] for part in rest)


def _quoted(text: str) -> str:
    escapes = {"\\": r"\\", '"': r"\"", "\n": r"\n", "\r": r"\r", "\t": r"\t"}
    return f'"{"".join(escapes.get(character, character) for character in text)}"'


def _bracketed(options: list[str]) -> str:
    return f" [{', '.join(options)}]" if options else ""


def _indented(lines: Any) -> Iterator[str]:
    return (f"  {line}" for line in lines)
