"""Conversion of keys and payloads from Python values to bytes and back.

The idea: bytes are stored as they are, text as UTF-8 and JSON-like values as JSON. A record header
names the kind, so Kafka clients can read the value and ours get an equal one back. Decimals, times
and the other values of `types` are text in JSON, and a second header says where they are.

The rule it protects: a value that would not come back equal (a tuple, a key that is not a string,
NaN) is refused before it is sent, never changed silently. A value of a subclass, such as a
`StrEnum` or a `defaultdict`, comes back equal, with the type from which its class is derived. A
model (dataclass, msgspec struct or Pydantic model) is written as JSON, and comes back equal to
readers that name its type; see `models`.

msgspec writes and reads JSON in a fifth of the time of Python's own module, which is used only for
text that msgspec refuses.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import groupby, repeat
from math import isfinite
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster import limits
from aegis_cluster.basics.arguments import is_unicode
from aegis_cluster.basics.text.suggestions import json_hint
from aegis_cluster.errors import CorruptRecord, MessageTooLarge, UnsupportedPayload
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.exact_json import (
    READ_STORED,
    DeclaredValue,
    Number,
    keeps_digits,
    with_types,
)
from aegis_cluster.wire.json_batches import read_all
from aegis_cluster.wire.models.kinds import is_model
from aegis_cluster.wire.models.writing import encode_model, encoder_of, shown
from aegis_cluster.wire.records import IS_JSON as IS_JSON
from aegis_cluster.wire.records import IS_TEXT as IS_TEXT
from aegis_cluster.wire.records import KEY_HEADER as KEY_HEADER
from aegis_cluster.wire.records import PAYLOAD_HEADER as PAYLOAD_HEADER
from aegis_cluster.wire.records import RESERVED_HEADERS as RESERVED_HEADERS
from aegis_cluster.wire.records import TASK_HEADER as TASK_HEADER
from aegis_cluster.wire.records import TYPES_HEADER as TYPES_HEADER
from aegis_cluster.wire.records import Decoders, Encoded
from aegis_cluster.wire.records import Header as Header
from aegis_cluster.wire.types import DICTS, Declaration, text_of, type_name, type_of, types_of

if TYPE_CHECKING:
    from aegis_cluster.wire.types import Key, Types

type Payload = bytes | str | int | float | bool | list[Any] | dict[str, Any] | None

INTEGER_BITS_MAX: Final = 1_024
"""JSON has no limit, but Python refuses to read very long numbers."""

_TEXT: Final = IS_TEXT[1]
_JSON: Final = IS_JSON[1]
_BYTES_KEY: Final = b"b"
_PLAIN_TYPES: Final = frozenset({str, bool, type(None)})
_FLAT_TYPES: Final = _PLAIN_TYPES | {int, float}
_JSON_TYPES: Final = _FLAT_TYPES | {list, dict}
_INTEGER_USUAL: Final = 2**63
_CLASSES_MAX: Final = 1_024
_HALF_A_PAIR: Final = "which holds half a surrogate pair, and UTF-8 cannot carry that."

_BASE_VALUES: Final[dict[type[Any], Callable[[Any], Any]]] = {
    str: str.__str__,  # `str(member)` is the name of some enumerations' members
    int: int.__int__,
    float: float.__float__,
    bytes: bytes.__bytes__,
    list: list,
    **dict.fromkeys(DICTS, lambda value: dict(value.items())),
}

_BASES: Final = tuple(_BASE_VALUES)
_BUFFERS: Final = (bytearray, memoryview)
_JSON_BASES: Final[tuple[type[Any], ...]] = (str, int, float, list, *DICTS)

_WRITE: Final = msgspec.json.Encoder().encode
_reader: Final = READ_STORED.get


_UNDECLARED: Final = Declaration()
_REMEMBERED_BYTES_MAX: Final = 4_096


def declaration_in(headers: Sequence[Header]) -> Declaration:
    """Return a record's declaration, which is empty if it has none or a malformed one."""
    for name, content in headers:
        if name == PAYLOAD_HEADER:
            break
        if name == TYPES_HEADER and content:
            return (_remembered if len(content) < _REMEMBERED_BYTES_MAX else _declaration)(content)
    return _UNDECLARED


def _declaration(content: bytes) -> Declaration:
    try:
        return msgspec.convert(_decode_json(content), Declaration)
    except ValueError, RecursionError:
        return _UNDECLARED


_remembered: Final = lru_cache(256)(_declaration)


def declared_types(headers: Sequence[Header]) -> Types:
    """Return where a record's JSON has decimals, times and the like. Do not change the result."""
    declaration = declaration_in(headers)
    types: Types = declaration.model or declaration.values
    return types


class EncodedPayload(Encoded, frozen=True):
    """A payload that was encoded early. The batch codec knows only the base class."""

    @classmethod
    def of(cls, payload: Any) -> EncodedPayload:
        try:
            return cls(*encode_payload(payload))
        except Exception as error:  # noqa: BLE001 - a model's own code may run
            return cls(None, (), error)


def encode_payload(value: Any) -> tuple[bytes | None, list[Header]]:
    """Return a payload's bytes and the headers for its types. Raises `UnsupportedPayload`."""
    if value is None:
        return None, []
    kind = type(value)
    if kind is bytes:
        return value, []
    if kind is str:
        return _utf8(value, "payload"), [IS_TEXT]
    if kind is EncodedPayload:
        if value.error is not None:
            raise value.error
        return value.value, list(value.headers)
    if kind is not dict and isinstance(value, str | bytes) and not isinstance(value, DeclaredValue):
        base = base_value(value)
        if base is not value:
            return encode_payload(base)
    if kind is not dict and isinstance(value, _BUFFERS):
        return bytes_of(value), []
    headers: list[Header] = [IS_JSON]
    return _json(value, headers), headers


def bytes_of(buffer: bytes | bytearray | memoryview) -> bytes:
    """Copy the bytes of a buffer, which its owner may change later. Raises `UnsupportedPayload`."""
    try:
        return bytes(buffer)
    except ValueError:
        raise UnsupportedPayload("This memoryview is released, so it has no bytes.") from None


def base_value(value: Any) -> Any:
    """Convert a value of a subclass to an equal `str`, `int`, `float`, `bytes`, `list` or `dict`.
    Any other value is returned itself, and so are the items of lists and dicts."""
    kind = type(value)
    if kind not in _JSON_TYPES and kind is not bytes:
        for base, convert in _BASE_VALUES.items():
            if isinstance(value, base):
                converted = convert(value)
                return converted if base is float or converted == value else value
    return value


def _base_values(value: Any, name: str) -> Any:
    """Apply `base_value` at all levels of a value that was checked, and encode its models."""
    if type(value) is Number:
        return msgspec.Raw(value.text)
    value = base_value(value)
    if type(value) is dict:
        return {base_value(key): _base_values(item, name) for key, item in value.items()}
    if type(value) is list:
        return [_base_values(item, name) for item in value]
    if type(value) in _FLAT_TYPES:
        return value
    if is_model(type(value)):
        return msgspec.Raw(_writer(value.__class__)[0](value, f"In {name}, {type(value).__name__}"))
    return text_of(value)


@lru_cache(_CLASSES_MAX)
def _writer(kind: Any) -> tuple[Callable[[Any, str], bytes], bytes]:
    """Return the function that encodes the models of a class, and their declaration."""
    from aegis_cluster.wire.models.checking import check_model  # few programs need these
    from aegis_cluster.wire.models.planning import planned_json
    from aegis_cluster.wire.models.schema import types_of_fields

    def write(model: Any, name: str) -> bytes:
        if (data := planned_json(model)) is not None:
            return data
        data = _within_depth(encode_model(model, name), name)
        check_model(model, data, name)
        return data

    return write, _WRITE(Declaration(model=types_of_fields(kind), name=kind.__name__))


def _within_depth(data: bytes, name: str) -> bytes:
    """Return the JSON of a value with models, unless readers would refuse it."""
    if not codec.are_shallow((data,)):
        try:
            _decode_json(data)
        except ValueError, RecursionError:
            raise _nested_too_deep(name) from None
    return data


def _nested_too_deep(name: str) -> UnsupportedPayload:
    return UnsupportedPayload(
        f"{name} is nested deeper than {limits.PAYLOAD_DEPTH_MAX} levels, or contains itself.",
        at_most=limits.PAYLOAD_DEPTH_MAX,
    )


def to_json(value: Any, name: str = "payload", *, same_types: bool = False) -> bytes:
    """Encode a JSON-like value so that it comes back equal.

    Raises `UnsupportedPayload`, which names the wrong value and the reason:
    "payload['lines'][0]['tax'] is …". Raises `MessageTooLarge` for more values than a message can
    hold.

    name: the name of the value in errors.
    same_types: refuse all but JSON's own types.
    """
    return _json(value, None if same_types else [], name)


def _json(value: Any, headers: list[Header] | None, name: str = "payload") -> bytes:
    """Encode a value as JSON.

    headers: gets the value's declaration as its first, if it has one. None: refuse all but JSON's
        own types.
    """
    kind = type(value)
    if not codec.is_plain_json(value):
        if headers is not None and (planned := codec.planned_json(value)) is not None:
            headers[:0] = planned[1][:-1]
            return planned[0]
        is_whole_model = (
            kind not in _JSON_TYPES and is_model(kind) and not isinstance(value, _BASES)
        )
        if is_whole_model or (kinds := _refuse_unequal(value, name)):
            if headers is None:
                raise UnsupportedPayload(
                    f"{name} has a value that would come back with another type."
                )
            data, declaration = (
                _of_model(value, name) if is_whole_model else _of_values(value, kinds, name)
            )
            if declaration:
                headers.insert(0, (TYPES_HEADER, declaration))
            return _within_depth(data, name)
    try:
        return _WRITE(value)
    except UnicodeEncodeError:
        _refuse_unequal(value, name)
        raise


def _of_model(model: Any, name: str) -> tuple[bytes, bytes]:
    write, declaration = _writer(model.__class__)
    if type(model) not in codec.PLANNED:
        _plan(type(model))
    return write(model, name), declaration


def _plan(kind: type) -> None:
    """Let the codec encode the next models of a class by itself, where they fit its plan."""
    from aegis_cluster.wire.models.planning import plan_of

    if len(codec.PLANNED) >= _CLASSES_MAX:
        codec.PLANNED.clear()
    headers: list[Header] = [(TYPES_HEADER, _writer(kind)[1]), IS_JSON]
    codec.PLANNED[kind] = plan_of(kind), encoder_of(kind), headers


def _of_values(value: Any, kinds: set[type[Any]], name: str) -> tuple[bytes, bytes]:
    """Encode a value that has other types than JSON's, and its declaration.

    kinds: the classes in it that are not JSON's own.
    """
    data = _WRITE(_base_values(value, name))
    if isinstance(value, DeclaredValue):
        return data, to_json(value.types, "types")
    kinds = {kind for kind in kinds if not issubclass(kind, _JSON_BASES)}
    if not kinds:
        return data, b""
    values = types_of(value)
    model = types_of(value, _declared_for) if any(map(is_model, kinds)) else None
    if not (values or model):
        return data, b""
    return data, _within_depth(_WRITE(Declaration(*_base_values([values, model], name))), name)


def _declared_for(item: Any) -> Types:
    return (
        _remembered(_writer(item.__class__)[1]).model if is_model(type(item)) else type_name(item)
    )


def encode_payloads(values: Sequence[Any]) -> tuple[Sequence[bytes], list[Header]] | None:
    """Encode many payloads that share their headers in one pass.

    Returns None if they do not, or if one cannot be encoded; `encode_payload` then raises the
    error.
    """
    kinds = set(map(type, values))
    if kinds == {bytes}:
        return values, []
    if kinds == {str}:
        try:
            return list(map(str.encode, values)), [IS_TEXT]
        except UnicodeEncodeError:
            return None
    if kinds and kinds <= {int, float} and _are_usual_numbers(values):
        return list(map(_WRITE, values)), [IS_JSON]
    if kinds == {EncodedPayload}:
        return _with_shared_headers(values)
    if not kinds or any(
        issubclass(kind, (bytes, str, EncodedPayload, type(None), *_BUFFERS)) for kind in kinds
    ):
        return None
    declarations: list[Header] = []
    try:
        encoded = list(map(_json, values, repeat(declarations)))
    except UnsupportedPayload, MessageTooLarge:
        return None
    if declarations and declarations.count(declarations[0]) < len(values):
        return None
    return encoded, [*declarations[:1], IS_JSON]


def _with_shared_headers(payloads: Sequence[Any]) -> tuple[list[bytes], list[Header]] | None:
    headers = payloads[0].headers
    values = [payload.value for payload in payloads if payload.headers == headers]
    return (values, list(headers)) if len(values) == len(payloads) and headers else None


def _are_usual_numbers(numbers: Sequence[Any]) -> bool:
    """NaN compares as false, and makes the sum NaN."""
    try:
        return bool(sum(map(abs, numbers)) < _INTEGER_USUAL)
    except OverflowError:
        return False


def encode_keys(keys: Sequence[Any]) -> Sequence[bytes | None] | None:
    """Encode many text keys in one pass; some may be None. Returns None if all are, or if
    `encode_key` has to check each one."""
    if set(map(type, keys)) - {type(None)} != {str}:
        return None
    try:
        return [None if key is None else key.encode() for key in keys]
    except UnicodeEncodeError:
        return None


def decode_payload(value: bytes | None, headers: Sequence[Header]) -> Any:
    """Return the original value, or the bytes as they are if no header of ours names their kind."""
    if value is None:
        return None
    for name, marker in headers:
        if name == PAYLOAD_HEADER:
            return _decode_marked(value, marker)
        if name == TYPES_HEADER and IS_JSON in headers:
            return as_declared(_decode_marked(value, _JSON), declaration_in(headers))
    return value


def payload_reader(
    read_json: Callable[[bytes], Any], headers: Sequence[Header]
) -> Callable[[bytes], Any] | None:
    """Return a function that gives what `decode_payload` gives for values with these headers, or
    raises. `bytes` says that they stay as they are; None, that there is no such function.

    read_json: the value of `READ_STORED`.
    """
    for name, marker in headers:
        if name == PAYLOAD_HEADER:
            if marker == _JSON:
                return codec.JsonReader(read_json, None)
            return bytes.decode if marker == _TEXT else None
        if name == TYPES_HEADER and IS_JSON in headers:
            if read_json is exact_json.read:
                return None
            return codec.JsonReader(read_json, declaration_in(headers).values)
    return bytes


def as_declared(value: Any, declaration: Declaration) -> Any:
    """Return decoded JSON with its types, or with their declaration if it only passes through."""
    # True within `exact_numbers()`, where JSON is read without rounding its numbers.
    if keeps_digits():
        return with_types(value, msgspec.to_builtins(declaration, enc_hook=float))
    return codec.restored(value, declaration.values)


def decode_payloads(
    values: Sequence[Any], headers: Sequence[Any], fields: frozenset[str] | None = None
) -> list[Any]:
    """Decode many payloads, in one pass if all are plain JSON.

    fields: the only ones that the caller reads, so objects may come without the others.
    """
    if not _has_header(headers, PAYLOAD_HEADER):
        return list(values)
    if all(values) and all(map(_is_plain_json, distinct_headers(headers))):
        decoded = read_all(values, fields)
        if decoded is not None:
            return decoded
    return codec.decoded_payloads(values, headers, decoders())


def decoders() -> Decoders:
    """Return the codec's functions for a reader without a type."""
    return Decoders(decode_key, decode_payload, partial(payload_reader, _reader()))


def distinct_headers(headers: Sequence[Any]) -> Sequence[Any]:
    """Return the headers of many records, without those that repeat the ones before them."""
    if headers and headers[0] is headers[-1] and headers.count(headers[0]) == len(headers):
        return headers[:1]
    return [run for run, _ in groupby(headers)]


def _has_header(headers: Sequence[Any], wanted: str) -> bool:
    return wanted in [name for run in filter(None, distinct_headers(headers)) for name, _ in run]


def _is_plain_json(headers: Sequence[Header]) -> bool:
    if IS_JSON not in headers[:2]:
        return False
    if headers[0][0] == TYPES_HEADER:
        return not (declaration_in(headers).values or keeps_digits())
    return headers[0] == IS_JSON


def decode_keys(keys: Sequence[Any], headers: Sequence[Any]) -> list[Any]:
    """Decode many keys, in one pass if all are text."""
    if not _has_header(headers, KEY_HEADER):
        try:
            return [None if key is None else key.decode() for key in keys]
        except UnicodeDecodeError:
            pass  # a Kafka client has written bytes
    return list(map(decode_key, keys, headers, strict=False))


def encode_key(key: Key) -> tuple[bytes | None, list[Header]]:
    """Return a key's bytes, which determine its partition, and a header if it is bytes. A UUID,
    a decimal or a time becomes its text."""
    if key is None:
        return None, []
    if type(key) is str:
        return _utf8(key, "key"), []
    if type(key) is bytes:
        return key, [(KEY_HEADER, _BYTES_KEY)]
    if isinstance(key, str | bytes) and (base := base_value(key)) is not key:
        return encode_key(base)
    if isinstance(key, _BUFFERS):
        return encode_key(bytes_of(key))
    # "unchanged" is the placeholder for a column that a captured update has left out.
    if (key_type := type_of(key)) is not None and key_type.name != "unchanged":
        return key_type.to_text(key).encode(), []
    have = type(key).__name__
    hint = "Give it as text: str(key)."
    if isinstance(key, dict | list):
        hint = "A payload is given by its name: Message(payload=…)."
    elif (type(key).__str__, type(key).__repr__) == (object.__str__, object.__repr__):
        hint = "Give a string that identifies it, such as its id."  # str() gives its address
    raise UnsupportedPayload(f"A key is str, bytes or None; this one is {have}. {hint}", have=have)


def decode_key(key: bytes | None, headers: Sequence[Header]) -> str | bytes | None:
    """Return the original key. Keys from Kafka clients that are not UTF-8 stay bytes."""
    if key is None:
        return None
    for name, marker in headers:
        if name == KEY_HEADER:
            if marker != _BYTES_KEY:
                raise CorruptRecord("unknown kind of key", have=marker)
            return key
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key


def without_wrong_headers(value: bytes | None, headers: list[Header]) -> list[Header]:
    """Return the headers without those of ours that are wrong about their record.

    Kafka's frameworks pass headers on while they change the payload.
    """
    return [header for header in headers if _is_true(header, value)]


def _is_true(header: Header, value: bytes | None) -> bool:
    name, marker = header
    if name == PAYLOAD_HEADER and value is not None:
        try:
            _decode_marked(value, marker)
        except CorruptRecord:
            return False
    return name != KEY_HEADER or marker == _BYTES_KEY


def _utf8(text: str, what: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as cause:
        raise UnsupportedPayload(
            f"A {what} holds half a surrogate pair, which UTF-8 cannot carry; publish bytes."
        ) from cause


def _decode_marked(value: bytes, marker: bytes | None) -> Payload:
    try:
        if marker == _TEXT:
            return value.decode()
        if marker == _JSON:
            return _decode_json(value)
    except (ValueError, RecursionError) as cause:
        raise CorruptRecord("a payload is not what its header says", have=marker) from cause
    raise CorruptRecord("unknown kind of payload", have=marker)


def _decode_json(value: bytes) -> Payload:
    # Counting brackets is cheap, and only text with many of them can be nested too deep.
    suspect = len(value) > 2 * limits.PAYLOAD_DEPTH_MAX and not codec.are_shallow((value,))
    try:
        decoded: Payload = _reader()(value)
    except msgspec.DecodeError:
        decoded = _READ_SLOWLY(value.decode())
    if suspect and type(decoded) in (list, dict) and _too_deep(decoded):
        raise ValueError("nested too deep")
    return decoded


def _no_constant(name: str) -> Any:
    raise ValueError(f"{name} is not JSON")


_READ_SLOWLY: Final[Callable[[str], Payload]] = json.JSONDecoder(parse_constant=_no_constant).decode


def _too_deep(value: Any) -> bool:
    level = [value]
    for _ in range(limits.PAYLOAD_DEPTH_MAX):
        level = [
            item
            for container in level
            for item in (container.values() if type(container) is dict else container)
            if type(item) in (list, dict)
        ]
    return bool(level)


def _refuse_unequal(value: Any, name: str) -> set[type[Any]]:
    """Check level by level, which also finds a value that contains itself. Returns the classes
    in it that are not JSON's own."""
    derived: set[type[Any]] = set()
    levels: list[list[Any]] = [[[value]]]
    while levels[-1]:
        if len(levels) > limits.PAYLOAD_DEPTH_MAX + 1:
            raise _nested_too_deep(name)
        nested: list[Any] = []
        for container in levels[-1]:
            fault = _fault_in(container, nested, derived)
            if fault is not None:
                item, reason = fault
                raise UnsupportedPayload(f"{_path_to(item, levels, name)} {reason}")
            if len(nested) > limits.MESSAGE_BYTES_MAX:
                raise MessageTooLarge(
                    f"{name} has more than {limits.MESSAGE_BYTES_MAX} values in it; give it in"
                    " parts.",
                    at_most=limits.MESSAGE_BYTES_MAX,
                )
        levels.append(nested)
    return derived


def _fault_in(container: Any, nested: list[Any], derived: set[type[Any]]) -> tuple[Any, str] | None:
    """Return the first item in a list or dict that would not come back equal, and the reason.

    Nested lists and dicts are added to `nested`, and subclasses to `derived`.
    """
    items = container
    if isinstance(container, DICTS):
        for key in container:
            if type(key) is not str:
                if type(base_value(key)) is not str:
                    return container, f"has the key {shown(key):.60}; JSON has text for keys only."
                derived.add(type(key))
            if not key.isascii() and not is_unicode(key):
                return container, f"has the key {key!r:.60}, {_HALF_A_PAIR}"
        items = container.values()
    for item in items:
        kind = type(item)
        if kind not in _JSON_TYPES:
            derived.add(kind)
            kind = type(base_value(item))
        if kind is str:
            if not item.isascii() and not is_unicode(item):
                return item, f"is {item!r:.60}, {_HALF_A_PAIR}"
        elif kind is float:
            if not isfinite(item):
                return item, f"is {item}, which JSON does not have; give None or text."
        elif kind is list or kind is dict:
            nested.append(item)
        elif kind is int:
            if item.bit_length() > INTEGER_BITS_MAX:
                bits = item.bit_length()
                return item, (
                    f"is an integer of {bits} bits; {INTEGER_BITS_MAX} are possible. Give text."
                )
        elif kind is not bool and item is not None and not (type_of(item) or is_model(kind)):
            return (
                item,
                f"is of type {kind.__name__}, which JSON cannot hold; {json_hint(item)}.",
            )
    return None


def _path_to(item: Any, levels: list[list[Any]], name: str) -> str:
    """Return the item's path as an expression, such as "payload['lines'][0]"."""
    keys: list[str] = []
    for level in reversed(levels[1:]):
        for container in level:
            pairs = container.items() if isinstance(container, DICTS) else enumerate(container)
            item_key = next((key for key, inner in pairs if inner is item), None)
            if item_key is not None:
                keys.append(f"[{item_key!r:.60}]")
                item = container
                break
    return name + "".join(reversed(keys))
