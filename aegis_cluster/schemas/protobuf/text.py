"""Reads the text of a `.proto` file that protoc refuses, as `FileDescriptorProto`.

Other registries and release 0.2 have accepted such files, for example with options that nobody has
defined, and they still have to be compared and given to readers. The parser leaves names of types
as they are written, and options of other files uninterpreted. Groups and editions are refused.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from google.protobuf import descriptor_pb2

from aegis_cluster.schemas.model import InvalidSchema

FieldProto: Final = descriptor_pb2.FieldDescriptorProto
SCALARS: Final[dict[str, int]] = {
    name.removeprefix("TYPE_").lower(): number
    for name, number in FieldProto.Type.items()
    if name not in ("TYPE_MESSAGE", "TYPE_ENUM", "TYPE_GROUP")
}
LABELS: Final = {
    "optional": FieldProto.LABEL_OPTIONAL,
    "required": FieldProto.LABEL_REQUIRED,
    "repeated": FieldProto.LABEL_REPEATED,
}
FIELD_NUMBER_MAX: Final = 2**29 - 1
ENUM_NUMBER_MAX: Final = 2**31 - 1
DEPTH_MAX: Final = 64
"""Protobuf reads descriptors of up to 100 levels."""
_TOKEN: Final = re.compile(
    r"""(?P<space>(?:\s+|//[^\n]*|/\*.*?\*/)+)
    |(?P<word>[A-Za-z_]\w*)
    |(?P<number>\.?\d(?:[eE][+-]|[\w.])*)
    |(?P<text>"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*')
    |(?P<mark>[{}\[\]()<>;:=,.+/-])""",
    re.DOTALL | re.VERBOSE,
)
_ESCAPE: Final = re.compile(
    rb"\\(?:([0-7]{1,3})|[xX]([0-9a-fA-F]{1,2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|(.))", re.DOTALL
)
_ESCAPES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"a": b"\a", b"b": b"\b", b"f": b"\f",
                   b"v": b"\v"}  # fmt: skip


def read_proto(text: str) -> Any:
    """Parse a `.proto` file. Raises `InvalidSchema`."""
    try:
        return _ProtoParser(text).file()
    except (ValueError, IndexError) as error:  # a number that a descriptor cannot hold; the end
        raise InvalidSchema(f"The text is no .proto file: {error}") from None


def imports_in(text: str) -> list[tuple[int, str]]:
    """The name of each imported file, with the position at which it begins."""
    imports: list[tuple[int, bytes]] = []
    expected = ""
    for kind, token, start in _tokens(text):
        if kind == "text" and expected:
            start, before = imports.pop() if expected == "more" else (start, b"")
            imports.append((start, before + _unescaped(token)))
            expected = "more"
        elif token == "import" or (expected == "name" and token in ("public", "weak", "option")):
            expected = "name"
        else:
            expected = ""
    return [(start, name.decode(errors="replace")) for start, name in imports]


class _ProtoParser:
    def __init__(self, text: str) -> None:
        self._tokens = [token[:2] for token in _tokens(text)]
        self._next = 0
        self._file = descriptor_pb2.FileDescriptorProto()

    # ---- tokens

    def _peek(self) -> str:
        return self._tokens[self._next][1]

    def _take(self, *wanted: str) -> str:
        kind, token = self._tokens[self._next]
        if wanted and token not in wanted and kind not in wanted:
            raise InvalidSchema(f"{token[:40] or 'The end'!r} stands where {wanted[0]!r} should.")
        self._next += 1
        return token

    def _skip(self, mark: str) -> bool:
        """Take this token if it comes next."""
        is_next = self._peek() == mark and self._tokens[self._next][0] != "text"
        self._next += is_next
        return is_next

    def _type_name(self) -> str:
        name = "." if self._skip(".") else ""
        name += self._take("word")
        while self._skip("."):
            name += f".{self._take('word')}"
        return name

    def _text(self) -> str:
        return self._bytes().decode(errors="replace")

    def _bytes(self) -> bytes:
        data = _unescaped(self._take("text"))
        while self._tokens[self._next][0] == "text":
            data += _unescaped(self._take())
        return data

    def _whole(self, most: int = ENUM_NUMBER_MAX) -> int:
        sign = -1 if self._skip("-") else 1
        digits = self._take("number")
        try:
            number = sign * int(digits, 8 if re.fullmatch(r"0\d+", digits) else 0)
        except ValueError:
            raise InvalidSchema(f"{digits[:40]!r} is not a whole number.") from None
        if abs(number) > most + 1:
            raise InvalidSchema(f"{number} is too large here.")
        return number

    # ---- declarations

    def file(self) -> Any:
        file = self._file
        while self._peek():
            match self._take("word", ";"):
                case "syntax":
                    self._take("=")
                    syntax = self._text()
                    if syntax not in ("proto2", "proto3"):
                        raise InvalidSchema(f"The syntax {syntax[:40]!r} is not known.")
                    if syntax == "proto3":
                        file.syntax = syntax
                    self._take(";")
                case "edition":
                    raise InvalidSchema("Editions are not supported; use proto2 or proto3.")
                case "package":
                    file.package = self._type_name()
                    self._take(";")
                case "import":
                    self._import()
                case "option":
                    self._option(file.options)
                    self._take(";")
                case "message":
                    self._message(file.message_type.add())
                case "enum":
                    self._enum(file.enum_type.add())
                case "service":
                    self._service(file.service.add())
                case "extend":
                    self._extend(file.extension)
                case ";":
                    pass
                case other:
                    raise InvalidSchema(f"{other[:40]!r} is not a declaration.")
        return file

    def _import(self) -> None:
        if self._skip("public"):
            self._file.public_dependency.append(len(self._file.dependency))
        elif self._skip("weak"):
            self._file.weak_dependency.append(len(self._file.dependency))
        self._file.dependency.append(self._text())
        self._take(";")

    def _message(self, message: Any, depth: int = 0) -> None:
        if depth > DEPTH_MAX:
            raise InvalidSchema("The schema is nested too deep.")
        message.name = self._take("word")
        self._take("{")
        while not self._skip("}"):
            if self._skip(";"):
                continue
            word = self._peek()
            after = self._tokens[self._next + 1]
            if after[1] in ("=", "."):  # a field whose type is called like a keyword
                word = ""
            match word:
                case "message":
                    self._take()
                    self._message(message.nested_type.add(), depth + 1)
                case "enum":
                    self._take()
                    self._enum(message.enum_type.add())
                case "option":
                    self._take()
                    self._option(message.options)
                    self._take(";")
                case "reserved":
                    self._take()
                    self._reserved(message, 1, FIELD_NUMBER_MAX)
                case "extensions":
                    self._take()
                    self._ranges(message.extension_range, 1, FIELD_NUMBER_MAX)
                    self._options(descriptor_pb2.ExtensionRangeOptions())
                    self._take(";")
                case "extend":
                    self._take()
                    self._extend(message.extension)
                case "oneof":
                    self._take()
                    self._oneof(message)
                case "map" if after[1] == "<":
                    self._map(message)
                case _:
                    self._field(message.field.add())
        for field in message.field:
            if field.proto3_optional:
                field.oneof_index = len(message.oneof_decl)
                message.oneof_decl.add(name=f"_{field.name}")

    def _field(self, field: Any, *, is_unlabeled: bool = False) -> None:
        """Read the declaration of a field.

        is_unlabeled: it cannot have a label, as in a oneof.
        """
        field.label = FieldProto.LABEL_OPTIONAL
        if not is_unlabeled and self._peek() in LABELS:
            label = self._take()
            field.label = LABELS[label]
            field.proto3_optional = label == "optional" and self._file.syntax == "proto3"
            if not field.proto3_optional:
                field.ClearField("proto3_optional")
        self._type(field)
        self._rest_of_field(field)

    def _type(self, field: Any) -> None:
        name = self._type_name()
        if name == "group":
            raise InvalidSchema("Groups are not supported; use a message.")
        if name in SCALARS:
            field.type = SCALARS[name]
        else:
            field.type_name = name

    def _rest_of_field(self, field: Any) -> None:
        field.name = self._take("word")
        self._take("=")
        field.number = self._whole(FIELD_NUMBER_MAX)
        if not 1 <= field.number <= FIELD_NUMBER_MAX:
            raise InvalidSchema(f"The field {field.name!r} has the number {field.number}.")
        self._options(field.options, field)
        self._take(";")

    def _oneof(self, message: Any) -> None:
        number = len(message.oneof_decl)
        oneof = message.oneof_decl.add(name=self._take("word"))
        self._take("{")
        while not self._skip("}"):
            if self._skip(";"):
                continue
            if self._peek() == "option":
                self._take()
                self._option(oneof.options)
                self._take(";")
                continue
            field = message.field.add()
            self._field(field, is_unlabeled=True)
            field.oneof_index = number

    def _map(self, message: Any) -> None:
        self._take()
        self._take("<")
        entry = descriptor_pb2.DescriptorProto()
        entry.options.map_entry = True
        for number, name in enumerate(("key", "value"), start=1):
            field = entry.field.add(name=name, number=number, label=FieldProto.LABEL_OPTIONAL)
            self._type(field)
            self._take("," if number == 1 else ">")
        field = message.field.add(label=FieldProto.LABEL_REPEATED)
        self._rest_of_field(field)
        entry.name = (
            "".join(part[:1].upper() + part[1:] for part in field.name.split("_")) + "Entry"
        )
        field.type = FieldProto.TYPE_MESSAGE
        field.type_name = entry.name
        message.nested_type.append(entry)

    def _enum(self, enum: Any) -> None:
        enum.name = self._take("word")
        self._take("{")
        while not self._skip("}"):
            if self._skip(";"):
                continue
            name = self._take("word")
            if name == "option" and self._peek() != "=":
                self._option(enum.options)
                self._take(";")
            elif name == "reserved" and self._peek() != "=":
                self._reserved(enum, 0, ENUM_NUMBER_MAX)
            else:
                self._take("=")
                value = enum.value.add(name=name, number=self._whole())
                self._options(value.options)
                self._take(";")

    def _reserved(self, owner: Any, beyond: int, most: int) -> None:
        """Read a `reserved` statement.

        beyond: 1 if the end of a range is stored exclusively.
        """
        if self._tokens[self._next][0] == "text":
            owner.reserved_name.append(self._text())
            while self._skip(","):
                owner.reserved_name.append(self._text())
        else:
            self._ranges(owner.reserved_range, beyond, most)
        self._take(";")

    def _ranges(self, ranges: Any, beyond: int, most: int) -> None:
        while True:
            start = end = self._whole(most)
            if self._skip("to"):
                end = most if self._skip("max") else self._whole(most)
            ranges.add(start=start, end=end + beyond)
            if not self._skip(","):
                return

    def _extend(self, fields: Any) -> None:
        name = self._type_name()
        self._take("{")
        while not self._skip("}"):
            if not self._skip(";"):
                self._field(fields.add(extendee=name))

    def _service(self, service: Any) -> None:
        service.name = self._take("word")
        self._take("{")
        while not self._skip("}"):
            match self._take("word", ";"):
                case "option":
                    self._option(service.options)
                    self._take(";")
                case "rpc":
                    method = service.method.add(name=self._take("word"))
                    method.client_streaming, method.input_type = self._parameter()
                    self._take("returns")
                    method.server_streaming, method.output_type = self._parameter()
                    self._body(method.options)
                case ";":
                    pass
                case other:
                    raise InvalidSchema(f"{other[:40]!r} does not belong in a service.")

    def _parameter(self) -> tuple[bool, str]:
        self._take("(")
        is_stream = self._skip("stream")
        name = self._type_name()
        self._take(")")
        return is_stream, name

    def _body(self, options: Any) -> None:
        if self._skip(";"):
            return
        self._take("{")
        while not self._skip("}"):
            if not self._skip(";"):
                self._take("option")
                self._option(options)
                self._take(";")

    # ---- options

    def _options(self, options: Any, field: Any = None) -> None:
        """Read `[name = value, …]`, if it comes next.

        field: the field that they belong to.
        """
        if not self._skip("["):
            return
        while True:
            is_own = field is not None and self._peek() in ("default", "json_name")
            if is_own:
                name = self._take()
                self._take("=")
                kind = self._tokens[self._next][0]
                if name == "json_name" or kind == "text":
                    value = self._text()
                else:
                    value = ("-" if self._skip("-") else "") + self._take("word", "number")
                setattr(field, "default_value" if name == "default" else name, value)
            else:
                self._option(options)
            if self._skip("]"):
                return
            self._take(",")

    def _option(self, options: Any) -> None:
        """Read `name = value`."""
        names = [self._option_name()]
        while self._skip("."):
            names.append(self._option_name())
        self._take("=")
        known = options.DESCRIPTOR.fields_by_name.get(names[0][0])
        if len(names) == 1 and not names[0][1] and known is not None and is_plain(known):
            self._known_option(options, known)
            return
        option = options.uninterpreted_option.add()
        for part, is_extension in names:
            option.name.add(name_part=part, is_extension=is_extension)
        self._value(option)

    def _option_name(self) -> tuple[str, bool]:
        if self._skip("("):
            name = self._type_name()
            self._take(")")
            return name, True
        return self._take("word"), False

    def _known_option(self, options: Any, known: Any) -> None:
        value: Any
        if known.enum_type is not None:
            value = self._take("word")
            if value not in known.enum_type.values_by_name:
                raise InvalidSchema(f"The option {known.name!r} cannot be {value[:40]!r}.")
            value = known.enum_type.values_by_name[value].number
        elif known.cpp_type == known.CPPTYPE_BOOL:
            value = self._take("true", "false") == "true"
        else:
            value = self._text()
        setattr(options, known.name, value)

    def _value(self, option: Any) -> None:
        kind, token = self._tokens[self._next]
        if kind == "text":
            option.string_value = self._bytes()
        elif self._skip("{"):
            option.aggregate_value = self._aggregate()
        elif kind == "word":
            option.identifier_value = self._take()
        else:
            sign = "-" if self._skip("-") else ""
            token = self._take("number")
            if re.fullmatch(r"\d+|0[xX][0-9a-fA-F]+", token):
                number = int(token, 8 if re.fullmatch(r"0\d+", token) else 0)
                if number >= 2**63:
                    raise InvalidSchema(f"{token[:40]} is too large.")
                if sign:
                    option.negative_int_value = -number
                else:
                    option.positive_int_value = number
            else:
                option.double_value = _decimal(sign + token)

    def _aggregate(self) -> str:
        """The tokens up to the closing brace, which only the option's own file can interpret."""
        parts: list[str] = []
        depth = 1
        while True:
            token = self._take()
            if not token:
                raise InvalidSchema("An option does not end.")
            depth += (token == "{") - (token == "}")
            if depth == 0:
                return " ".join(parts)
            parts.append(token)


def _tokens(text: str) -> Iterator[tuple[str, str, int]]:
    """The kind, text and position of each token, and empty ones at the end."""
    position = int(text.startswith("\ufeff"))
    while position < len(text):
        match = _TOKEN.match(text, position)
        if match is None:
            raise InvalidSchema(
                f"The text is no .proto file at {text[position : position + 40]!r}."
            )
        position = match.end()
        if match.lastgroup != "space":
            yield str(match.lastgroup), match.group(), match.start()
    yield from [("end", "", position)] * 2


def is_plain(known: Any) -> bool:
    return known.message_type is None and not known.is_repeated


def _decimal(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise InvalidSchema(f"{text[:40]!r} is not a number.") from None


def _unescaped(token: str) -> bytes:
    def unescape(match: re.Match[bytes]) -> bytes:
        octal, hexadecimal, short, long, other = match.groups()
        if octal is not None:
            return bytes([int(octal, 8) & 255])
        if hexadecimal is not None:
            return bytes([int(hexadecimal, 16)])
        if short is not None or long is not None:
            return chr(min(int(short or long, 16), 0x10FFFF)).encode(errors="replace")
        return _ESCAPES.get(other, other)

    return _ESCAPE.sub(unescape, token[1:-1].encode())
