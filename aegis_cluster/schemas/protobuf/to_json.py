"""A Protobuf message as the values of JSON, with 64-bit integers as numbers if they fit."""

from __future__ import annotations

import inspect
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor

_UNQUOTE: Final = "unquote_int64_if_possible"
_CAN_UNQUOTE: Final = _UNQUOTE in inspect.signature(json_format.MessageToDict).parameters
_LONG: Final = (FieldDescriptor.CPPTYPE_INT64, FieldDescriptor.CPPTYPE_UINT64)


def as_json_values(message: Any) -> Any:
    options = {
        "always_print_fields_with_no_presence": True,
        "preserving_proto_field_name": True,
        "descriptor_pool": message.DESCRIPTOR.file.pool,
    }
    if _CAN_UNQUOTE:
        return json_format.MessageToDict(message, **options, unquote_int64_if_possible=True)
    # Only protobuf 6 and the first of 7 get here, so these private names no longer change.
    printer = json_format._Printer(**options)  # noqa: SLF001
    quoted = printer._FieldToJsonObject  # noqa: SLF001

    def unquoted(field: Any, value: Any) -> Any:
        return value if field.cpp_type in _LONG and float(value) == value else quoted(field, value)

    printer._FieldToJsonObject = unquoted  # noqa: SLF001
    return printer._MessageToJsonObject(message)  # noqa: SLF001
