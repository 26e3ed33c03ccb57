"""Makes JSON of a topic's payloads, and finds the types that they declare.

Types (`DeclaredTypes`) come from a header, the schema registry, or the Debezium envelopes of a
feed. `NulledValues` counts the payloads that cannot be decoded.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from aegis_cluster.client.message_json import jsonable
from aegis_cluster.query.rows import BinaryColumn
from aegis_cluster.schemas.declared import ANY, of_envelope
from aegis_cluster.schemas.decoder import Undecodable, names_a_schema
from aegis_cluster.wire.payload import TYPES_HEADER, declared_types

if TYPE_CHECKING:
    from aegis_cluster.query.records import PartitionRecords
    from aegis_cluster.query.remarks import NulledValues
    from aegis_cluster.schemas.declared import DeclaredTypes
    from aegis_cluster.schemas.decoder import Codec, Decoder

NO_FIELDS: Final = b"{}"
UNDECODED: Final = b"\0undecoded"
"""Stands for a payload that `NulledValues` has counted already."""
_LONE: Final = b'{"value":%b,"":null}'
"""The JSON for a payload that is one declared value. The field without a name keeps `payload` in
`*`."""
_OPERATION: Final = b'},"op":"'
_OPERATION_BYTES: Final = len(b'c","ts_ms":1700000000000')
"""The text after these bytes in a feed's envelope is the same for most changes of a table."""


class Decoding:
    """Decodes a topic's payloads.

    registry: gives the loaded decoder.
    """

    def __init__(self, topic: str, registry: Callable[..., Decoder], *, is_feed: bool) -> None:
        self._topic = topic
        self._registry = registry
        self._is_feed = is_feed

    def of_subject(self, *, is_empty: bool) -> DeclaredTypes:
        registry = self._registry(is_needed=False)
        return registry.declared_by(f"{self._topic}-value", of_any_format=is_empty)

    def json(
        self, part: PartitionRecords, losses: NulledValues
    ) -> tuple[BinaryColumn, list[DeclaredTypes]]:
        rows = part.rows
        values = part.rows.values
        declared = [declared_types([(TYPES_HEADER, header)]) for header in rows.types]
        if self._is_feed:
            declared += of_changes(values.array)
        has_lone = str in map(type, declared)
        if not has_lone and values.sizes.min() > 0 and values.first_bytes().all():
            return values, declared
        of_schemas: dict[int, DeclaredTypes] = {}
        subject = f"{self._topic}-value"

        def read(codec: Codec, data: bytes) -> bytes:
            text = codec.json(data, unwrap_unions=True)
            types = codec.declared(data)
            of_schemas[id(types)] = types
            return _LONE % text if type(types) is str and not text.startswith(b"{") else text

        def text_of(data: bytes) -> bytes:
            if not names_a_schema(data):
                return _LONE % data if has_lone and data.startswith(b'"') else data
            try:
                return self._registry().decode(data, subject, read)
            except Undecodable as error:
                losses.undecoded(str(error))
                return UNDECODED

        texts = [NO_FIELDS if data is None else text_of(data) for data in values.array.to_pylist()]
        declared += of_schemas.values()
        return BinaryColumn.of(texts), [
            {"value": d} if type(d) is str and d != ANY else d for d in declared
        ]

    def texts(self, values: BinaryColumn, part: str, losses: NulledValues | None = None) -> Any:
        """Keys or whole payloads as text.

        part: "key" or "value".
        """
        array = values.array
        if not pc.any(pc.starts_with(array, b"\0")).as_py():
            with suppress(pa.ArrowInvalid):
                return array.cast(pa.string())
        return pa.array(
            [self.text_of(data, part, losses) for data in array.to_pylist()], pa.string()
        )

    def text_of(
        self, data: bytes | None, part: str, losses: NulledValues | None = None
    ) -> str | None:
        """Bytes that are not UTF-8 become {"base64": …}."""
        if data is None:
            return None
        if names_a_schema(data):
            if (text := self._registry().text_of(data, f"{self._topic}-{part}")) is not None:
                return text
            if losses is not None:
                losses.undecoded("The column payload has their bytes.")
        try:
            return data.decode()
        except UnicodeDecodeError:
            return json.dumps(jsonable(data))


def of_changes(envelopes: Any) -> Iterator[DeclaredTypes]:
    """Yield the types of the rows in an Arrow array of a feed's envelopes."""
    halves = pc.split_pattern(envelopes, _OPERATION, max_splits=1)
    ends = halves.values.take(pc.subtract(halves.offsets[1:], 1))
    kinds = pc.binary_replace_slice(ends, 0, _OPERATION_BYTES, b"").dictionary_encode().indices
    for row in np.unique(kinds.to_numpy(), return_index=True)[1]:
        with suppress(ValueError, RecursionError):
            yield of_envelope(msgspec.json.decode(envelopes[row].as_py()))
