"""The decoders of what people write: settings, arguments, and files of records."""

from __future__ import annotations

import gzip
import io
import json
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.configuration import load_connector
from aegis_cluster.cdc.mysql.connection import Address
from aegis_cluster.cli.records import BadInput, Source, read_rows
from aegis_cluster.cli.records.typed_rows import TypedRows
from aegis_cluster.client.message import EPOCH, ReceivedMessage
from aegis_cluster.client.message_json import message_from_json, read_message_leniently
from aegis_cluster.client.read import comparisons
from aegis_cluster.client.read.conditions import Conditions
from aegis_cluster.config import load_streaming_config, parse_duration, parse_size
from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.event.event_json import event_from_json
from aegis_cluster.event.subscription import Position
from aegis_cluster.node.local_cluster.toml_text import with_settings
from aegis_cluster.node_config import load_node_config
from aegis_cluster.security.keys import load_public
from aegis_cluster.wire import exact_json
from chaos.decoders.inputs import Decoder, mixed, of_text

if TYPE_CHECKING:
    from collections.abc import Callable

NODE_TOML: Final = (
    b'[node]\nname = "node-1"\nhost = "127.0.0.1"\nbase_port = 7100\ndata = "../data/node-1"\n'
    b'shards = 1\npeers = ["127.0.0.1:7100"]\ndurability = "fsync"\ninsecure = false\n'
)
STREAMING_TOML: Final = (
    b'[streaming]\nmax_message_size = "1MB"\ndefault_retention = "7d"\n'
    b'[streaming.consumer]\nmax_poll_records = 500\nsession_timeout = "30s"\n'
)
CSV: Final = b'id,amount\na1,5\nb2,"7"\n"quo\nted",8\n'
JSONL: Final = b'{"id": "a1", "amount": 5}\n{"id": [1, {"x": null}]}\n'
JSON: Final = b'[\n{"id": "a\\u00e9", "at": [1.5e3, {"x": null}]},\n{"id": true}\n]\n'
TSV: Final = b"id\tamount\na1\t5\n"
CONNECTOR_TOML: Final = (
    b'[cdc]\nsource = "sqlite:shop.db"\nname = "shop"\ntables = ["orders"]\n'
    b'partitions = 2\n[cdc.table.orders]\nmasks = { mail = "*" }\n[cdc.debezium]\nschemas = true\n'
)
PUBLIC_KEY: Final = b'name = "node-1"\npublic = "' + b"a" * 40 + b'"\n'


def _toml(load: Callable[[Path], Any], prefix: str) -> Callable[[bytes], Any]:
    def decode(data: bytes) -> Any:
        with TemporaryDirectory() as name:
            file = Path(name) / f"{prefix}.toml"
            file.write_bytes(data)
            return load(file)

    return decode


def _rows(kind: str, name: str = "input", encoding: str = "utf-8") -> Callable[[bytes], Any]:
    def read(data: bytes) -> list[Any]:
        rows = read_rows(Source(io.BytesIO(data), name, len(data), encoding=encoding), kind)
        return list(map(TypedRows({}).convert, rows) if kind == "csv" else rows)

    return read


MESSAGE: Final = (
    b'{"topic":"t","partition":1,"key":{"base64":"AA=="},"payload":{"a":"1.5","b":19.90},"headers":'
    b'{"h":"1"},"all_headers":[["h",null]],"timestamp":"2026-01-31","types":{"values":["decimal"]}}'
)
EVENT: Final = (
    b'{"type":"A","event_type":"A","data":{"base64":"AA=="},"data_as":"base64","id":null}'
)


def _message(data: bytes) -> Any:
    return message_from_json(read_message_leniently(exact_json.read(data)))


def _condition(text: str) -> bool:
    values = [1, 1.5, "2", "2026-01-31", b"a", None, True, {}, Decimal("NaN"), timedelta(1), EPOCH]
    return Conditions(fields=comparisons.parse([text])).matches(ReceivedMessage("", {"a": values}))


def _written(decode: Callable[[bytes], Any], error: type[Exception], *samples: bytes) -> Decoder:
    return Decoder(decode, (error,), samples, mixed(samples))


DECODERS: Final = {
    "node file": _written(_toml(load_node_config, "node-1"), ConfigError, NODE_TOML),
    "aegis.toml": _written(
        _toml(lambda file: load_streaming_config(file, environ={}), "aegis"),
        ConfigError,
        STREAMING_TOML,
    ),
    "connector file": _written(_toml(load_connector, "cdc"), ConfigError, CONNECTOR_TOML),
    "public key": _written(_toml(load_public, "key"), ConfigError, PUBLIC_KEY),
    "changed node file": _written(
        of_text(lambda text: with_settings(text, {"node.http": "h:1"})), ValueError, NODE_TOML
    ),
    "size": Decoder(of_text(parse_size), (ConfigError, ValueError), [b"1MB", b"2.5 GB"]),
    "duration": Decoder(of_text(parse_duration), (ConfigError, ValueError), [b"7d", b"30s"]),
    "position": _written(of_text(Position.parse), Misuse, b"0:17,1:4"),
    "address of MySQL": _written(
        of_text(Address.parse), ConfigError, b"mysql://ann:p%40ss@[::1]:3306/shop"
    ),
    "message as JSON": _written(_message, ValueError, MESSAGE),
    "event as JSON": _written(
        lambda data: event_from_json(exact_json.read(data)), ValueError, EVENT
    ),
    "condition": _written(
        of_text(_condition),
        Misuse,
        b'$.a[0] != "1h"',
        b"a>=2026-01-31T00:00Z",
        b"a<-1.5e3",
        b'a={"base64":"AA=="}',
    ),
    "tsv": _written(_rows("tsv"), BadInput, TSV),
    "json": _written(_rows("json"), BadInput, JSON, JSONL),
    "file without a suffix": _written(_rows("auto"), BadInput, b"one\ntwo, three\n"),
    "jsonl file": _written(_rows("auto", "input.jsonl"), BadInput, JSON, JSONL),
    "csv": Decoder(_rows("csv"), (BadInput,), [CSV, gzip.compress(CSV)]),
    "csv in UTF-16": Decoder(
        _rows("csv", encoding="utf-16"), (BadInput,), [CSV.decode().encode("utf-16")]
    ),
    "json lines": Decoder(
        _rows("jsonl"),
        (BadInput,),
        [JSONL, gzip.compress(JSONL), b"[" * 100_000, json.dumps("x" * 1_000).encode()],
    ),
    "lines": Decoder(
        _rows("lines"), (BadInput,), [b"a\nb\r\n", gzip.compress(b"a\nb\n"), b"a\n\xff\n"]
    ),
}
