"""Fuzzes the compiled codec under AddressSanitizer, and compares it with its uncompiled source.

    python -m chaos.codec --minutes 30

A case calls every function with generated input, most of it damaged or of a wrong type. Compiled,
integers overflow and positions are not checked, so the same source may give other results.
"""

from __future__ import annotations

import argparse
import ctypes
import importlib.util
import itertools
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from copy import deepcopy
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from aegis_cluster.client.message import ReceivedMessage
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.wire.codec import source as uncompiled
from aegis_cluster.wire.layout import APPEND_TIME_BIT, BATCH_HEADER_BYTES, BatchHeader
from aegis_cluster.wire.partitioner import PARTITIONERS
from aegis_cluster.wire.payload import EncodedPayload, decoders
from aegis_cluster.wire.records import IS_JSON, IS_TEXT, KeyPlace, RecordColumns

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.wire.layout import Bytes
    from aegis_cluster.wire.records import Row

SANITIZERS: Final = ("-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
DECODERS: Final = decoders()
_SIZES: Final = (0, 1, 2, 3, 4, 5, 7, 31, 32, 33, 63, 64, 65, 200, 8_191, 8_192)
_TIMES: Final = (0, 1, 63, 64, 1_700_000_000_000, 1_700_000_000_001, 2**62)
_EXTREMES: Final = (-(2**63), -1, 0, 2**31 - 1, 2**63 - 1)
_TEXTS: Final = (
    b"1", b'{"a":[1,2.5,null]}', b'"\xc3\xa4"', b"{", b"\xff", b"NaN", b"1e999", b"9" * 30,
    b"[" * 64 + b"]" * 64, b"[" * 65 + b"]" * 65, b"[" + b"{}," * 70 + b"1]",
)  # fmt: skip
_HEADERS: Final = (
    IS_JSON, IS_JSON, IS_TEXT, ("aegis", None), ("aegis", b"?"), ("aegis-key", b"b"),
    ("aegis-key", b""), ("aegis-types", b"{}"), ("aegis-types", b""), ("aegisx", b"1"), ("", None),
    ("late", b"31"), ("ä€", b"\xff"), ("aegis-types", b'{"values":"decimal"}'),
)  # fmt: skip
_VARINTS: Final = (
    b"\x00", b"\x01", b"\x03", b"\x7e", b"\x7f", b"\x80", b"\x80\x00", b"\xff" * 4 + b"\x07",
    b"\xfe" + b"\xff" * 3 + b"\x0f", b"\xff" * 4 + b"\x1f", b"\xfe" + b"\xff" * 8 + b"\x01",
    b"\xff" * 9 + b"\x01", b"\x80" * 9 + b"\x7e", b"\xff" * 10,
)  # fmt: skip
_ATOMS: Final = (
    None, True, 0, -1, 2**63 - 1, 2**63, -(2**63), 1.5, float("nan"), float("inf"), "", "text", "ä",
    "\ud800", "aegis", b"", b"bytes", bytearray(b"array"), (), EncodedPayload(b"1", [IS_JSON]),
    EncodedPayload(None, (), ValueError()), Decimal("1.50"), UUID(int=1), "1.5", "decimal",
    datetime(2026, 1, 1, tzinfo=UTC),
)  # fmt: skip


# ---- inputs


def some_bytes(rng: random.Random) -> bytes | None:
    return rng.choice((None, rng.choice(_TEXTS), rng.randbytes(rng.choice(_SIZES[:-2]))))


def some_rows(rng: random.Random) -> list[Row]:
    rows: list[Row] = []
    for _ in range(rng.choice((1, 1, 2, 3, 9, 17, 70))):
        value = some_bytes(rng) if rng.random() < 0.98 else bytes(rng.choice(_SIZES))
        headers = rng.choices(_HEADERS, k=rng.choice((0, 0, 1, 1, 2, 4)))
        rows.append((rng.choice(_TIMES), some_bytes(rng), value, headers))
    return rows


def some_object(rng: random.Random, depth: int = 0) -> Any:
    choice = rng.randrange(8 if depth < 3 else 5)
    count = rng.randrange(5)
    if choice == 5:
        return [some_object(rng, depth + 1) for _ in range(count)]
    if choice == 6:
        return tuple(some_object(rng, depth + 1) for _ in range(count))
    if choice == 7:
        names = rng.choices(("a", "b", "ä", "aegis", "\ud800", 1), (5, 5, 2, 1, 1, 1), k=count)
        return {name: some_object(rng, depth + 1) for name in names}
    return rng.choice(_ATOMS)


def damaged(header: BatchHeader, body: bytes, rng: random.Random) -> tuple[BatchHeader, bytes]:
    data = bytearray(body)
    for _ in range(rng.choice((1, 1, 1, 2, 5))):
        at = rng.randrange(rng.choice((min(len(data), 12), len(data))) + 1)
        match rng.randrange(8):
            case 0:
                del data[at:]
            case 1:
                del data[-rng.randrange(1, 4) :]
            case 2:
                data[at : at + rng.randrange(3)] = rng.choice(_VARINTS)
            case 3 | 4:
                data[at : at + 1] = rng.choice((rng.randbytes(1), rng.choice(_VARINTS[:6])))
            case 5:
                count = rng.choice((0, header.count - 1, header.count + 1, 2**31 - 1))
                count = max(0, min(count, 2**31 - 1))
                header = header._replace(count=count, last_offset_delta=count - 1)
            case 6:
                header = header._replace(last_offset_delta=rng.choice((0, 99, 2**31 - 1)))
            case _:
                header = header._replace(
                    attributes=rng.choice((0, APPEND_TIME_BIT)),
                    first_timestamp=rng.choice(_EXTREMES),
                    max_timestamp=rng.choice(_EXTREMES),
                )
    return header, bytes(data)


def _exact(data: bytes) -> Any:
    """Copy bytes into memory that ends with them. `bytes` has a zero there, which hides a read."""
    return memoryview((ctypes.c_ubyte * len(data)).from_buffer_copy(data)).cast("B")


# ---- calls


def _outcome(function: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return function(*arguments)
    except ValueError as error:
        return str(error)


def written(codec: Any, rows: list[Row], limits: tuple[int, int, int]) -> tuple[Any, ...]:
    writer = codec.RecordWriter()
    filled = writer.fill(rows, 0, *limits)
    times = (writer.first_timestamp, writer.max_timestamp)
    return filled, writer.count, writer.size, times, bytes(writer.finish())


def read(codec: Any, header: BatchHeader, body: Bytes) -> list[Any]:
    """Return all that a codec makes of a batch, or the sentences of its errors."""
    place = KeyPlace([*PARTITIONERS][len(body) % 3], 1 + len(body) % 4, 0)
    found = [[_outcome(codec.validate, header, body, each) for each in (None, place)]]
    columns = _outcome(codec.read_columns, header, body)
    buffers = _outcome(codec.read_arrow, [(header, body)] * 2)
    if isinstance(columns, str):
        return [*found, columns, buffers]
    from_packed = _messages(codec, columns)
    found += (columns.records(), columns.has_headers, buffers)  # unpacks the columns
    return [*found, *from_packed, *_messages(codec, columns)]


def _messages(codec: Any, columns: RecordColumns) -> list[Any]:
    found: list[Any] = []
    try:
        for message in codec.iter_messages(ReceivedMessage, ("t", 0, None), columns, 0, DECODERS):
            found += (message.key, repr(message.payload), message._record(), message._time_ms)
    except CorruptRecord as error:
        found.append(str(error))
    return found


def encoded(codec: Any, rows: list[Row], message: list[Any], size: int) -> list[Any]:
    """Return what the functions of a producer make of rows, and of a message's fields."""
    keys = [row[1] for row in rows]
    partitions = codec.partitions_for(keys, size + 1, 0)
    queue = codec.RowQueue(4 * size, size, size % 2 == 1)
    return [
        codec.usual_row(*message),
        queue.add_usual(*message[1:], size or None) and queue.items[0][1:],
        codec.is_plain_json(message[1]),
        codec.fits(_plan(codec), message[1]),
        repr(codec.restored(deepcopy(message[1]), message[3] or ["decimal"])),
        codec.seconds_to_ms([size, size / 2000, -size / 2000], -4, 8_192_000),
        codec.seconds_to_ms([message[1]], -(2**50), 2**50),
        [(codec.murmur2(key or b""), codec.fnv1a(key or b"")) for key in keys],
        list(codec.grouped(rows, partitions).items()),
        codec.doubtful_rows(rows, size, size % 2 == 1),
        [(codec.row_bytes(row), queue.add(row), queue.left) for row in rows],
        codec.are_shallow([row[2] or b"" for row in rows]),
    ]


def _plan(codec: Any) -> tuple[Any, ...]:
    """Return a plan with a rule of each class."""
    pair = codec.TupleRule(tuple)
    items = codec.ItemsRule(list)
    entries = codec.DictRule(dict)
    fields = codec.FieldsRule(EncodedPayload, [], ["value"], False)
    plan = (*map(codec.ScalarRule, (str, int, float, bytes, Decimal)), pair, items, entries, fields)
    for rule, count in ((pair, 2), (items, 1), (entries, 2), (fields, 1)):
        rule.parts.extend([plan] * count)
    return plan


def misuse(codec: Any, rng: random.Random) -> None:
    """Call everything with wrong types. Any exception is right."""
    writer = codec.RecordWriter()
    header = BatchHeader(*rng.choices((*_EXTREMES, 1, 2), k=13))
    lists: Any = [[some_object(rng), some_object(rng)] for _ in range(5)]
    columns = RecordColumns(*lists)
    one_record = BatchHeader._make([0] * 13)._replace(count=1)
    if rng.random() < 0.5:  # more offsets than records
        columns.packed = codec.read_columns(one_record, b"\x0c\0\0\0\1\1\0").packed

    def messages(*arguments: Any) -> None:
        list(codec.iter_messages(*arguments))

    calls: list[tuple[Any, ...]] = [
        (codec.murmur2, b""),
        (codec.fnv1a, b""),
        (codec.seconds_to_ms, [some_object(rng)], -(2**63), 2**63 - 1),
        (codec.expose_slot, int, "real"),
        (codec.partitions_for, [b"k"], 3, 0),
        (codec.grouped, [1], [0]),
        (codec.usual_row, 1, b"", "", {}),
        (codec.row_bytes, (1, b"", b"", [])),
        (codec.doubtful_rows, [some_object(rng)], 1, True),
        (codec.RowQueue(999, 999, False).add, ()),
        (codec.RowQueue(999, 999, True).add_usual, b"", "k", {}, None),
        (writer.append, 0, 0, b"", b"", [some_object(rng)]),
        (writer.append, rng.choice(_EXTREMES), rng.choice(_EXTREMES), b"", b"", []),
        (writer.fill, [some_object(rng)], 0, 99, 99, 99),
        (lambda size: writer.finish().__delitem__(slice(size, None)), 3),
        (writer.append, 0, 0, b"key", b"value", []),
        (codec.read_columns, header, b"\x0c\0\0\0\1\1\0"),
        (codec.validate, header, b""),
        (codec.read_arrow, [(header, some_object(rng))]),
        (codec.are_shallow, [some_object(rng)]),
        (codec.fits, (some_object(rng),), some_object(rng)),
        (codec.fits, (rng.choice((codec.ItemsRule, codec.DictRule))(dict),), {"a": 1}),
        (codec.fits, (codec.FieldsRule(Counter, [], ["a"], True),), Counter()),
        (codec.are_equal, some_object(rng), some_object(rng), lambda _: None, 0),
        (codec.JsonReader(bytes, some_object(rng)), b"1"),
        (codec.decoded_payloads, [some_object(rng)], [some_object(rng)], DECODERS),
        (messages, rng.choice((ReceivedMessage, int)), None, columns, 0, DECODERS),
    ]
    for function, *arguments in calls:
        if rng.random() < 0.7:
            arguments[rng.randrange(len(arguments))] = some_object(rng)
        with suppress(Exception):
            function(*arguments)


def run_case(codec: Any, seed: int, damages: int = 8, uncompared: int = 0) -> Counter[str]:
    """Raises `AssertionError` if the codec differs from its uncompiled source.

    damages: how many damaged forms of the batch both read.
    uncompared: how many more only this codec reads, which is quicker.

    Returns how many batches were accepted and refused.
    """
    rng = random.Random(seed)

    def compared(function: Callable[..., Any], *arguments: Any) -> Any:
        result = function(codec, *arguments)
        if result != (expected := function(uncompiled, *arguments)):
            raise AssertionError(f"Seed {seed}, {function.__name__}: {result} != {expected}")
        return result

    rows = some_rows(rng)
    key, headers = (rng.choice((usual, some_object(rng))) for usual in ("k", None))
    message = [rng.choice((*_TIMES, -1, 2**63)), some_object(rng), key, headers]
    compared(encoded, rows, message, rng.choice(_SIZES))
    compared(written, rows, tuple(rng.choices((*_SIZES, 2**40), k=3)))
    misuse(codec, rng)
    _, count, _, times, batch = compared(written, rows, (2**40, 2**40, 2**40))
    base = rng.choice((0, 2**40))
    header = BatchHeader._make((base, 0, 0, 2, 0, 0, count - 1, *times, 0, 0, 0, count))
    body = batch[BATCH_HEADER_BYTES:]
    records = compared(read, header, _exact(body))[1]
    if [tuple(record[1:]) for record in records] != rows:
        raise AssertionError(f"Seed {seed}: {rows} came back as {records}")
    counts = Counter[str]()
    for number in range(damages + uncompared):
        claims, data = damaged(header, body, rng)
        exact = _exact(data) if data else data
        found = compared(read, claims, exact) if number < damages else read(codec, claims, exact)
        counts["refused" if isinstance(found[1], str) else "accepted"] += 1
    return counts


# ---- the run with sanitizers


def fuzz(path: Path, first_seed: int, minutes: float) -> None:
    spec = importlib.util.spec_from_file_location("aegis_cluster.wire.codec.compiled", path)
    assert spec is not None
    assert spec.loader is not None
    codec = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(codec)
    counts = Counter[str]()
    until = time.monotonic() + 60 * minutes
    for seed in itertools.count(first_seed):
        path.with_name("seed").write_text(str(seed))  # a sanitizer ends the process at once
        counts += run_case(codec, seed, 2, 100)
        if time.monotonic() > until:
            break
    print(
        f"Seeds {first_seed} to {seed} have passed in {time.process_time():.0f} s of CPU time. Of"
        f" the damaged batches, {counts['accepted']} were accepted and {counts['refused']} refused."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--extension", type=Path, help="use this build, without sanitizers")
    options = parser.parse_args()
    if options.extension:
        fuzz(options.extension, options.seed, options.minutes)
        return
    compiler = importlib.import_module("tools.backend.compiler")
    extension = importlib.import_module("tools.backend.extension")
    with tempfile.TemporaryDirectory() as folder:
        extension.build(Path(folder), SANITIZERS)
        path = Path(folder, extension.MODULE)
        runtime = compiler.run([*compiler.program(), "-print-file-name=libasan.so"]).strip()
        environment = os.environ | {
            "LD_PRELOAD": runtime,
            "ASAN_OPTIONS": "detect_leaks=0",  # Python frees little at its end
            "PYTHONMALLOC": "malloc",  # so that the sanitizer knows each object
            "AEGIS_CODEC": "python",  # only one build can be loaded
        }
        command = [sys.executable, "-m", "chaos.codec", *sys.argv[1:], f"--extension={path}"]
        if subprocess.run(command, env=environment, check=False).returncode:
            seed = path.with_name("seed")
            sys.exit(f"Seed {seed.read_text()} has failed." if seed.exists() else "No case ran.")


if __name__ == "__main__":
    main()
