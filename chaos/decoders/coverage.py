"""Finds the modules that look like parsers, and that no decoder of the table reaches.

It goes by the names of functions, so `tools/fuzz` only reports them.
"""

from __future__ import annotations

import ast
import random
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import aegis_cluster
from chaos.decoders import DECODERS, try_one

PACKAGE: Final = Path(aegis_cluster.__file__).parent
NOT_FUZZED: Final = {
    "backup/log_copy.py": "makes a number of a hash",
    "host/system/sockets.py": "a structure of the kernel, of a fixed size",
    "broker/events/indexer.py": "only calls decoders that are fuzzed",
    "broker/feeds/table.py": "what a leader has written itself, behind a checksum",
    "broker/groups/positions.py": "what a replica has written itself, behind a checksum",
    "broker/records/produce.py": "makes a number of a hash",
    "broker/subscriptions/readers.py": "makes a number of a hash",
    "broker/subscriptions/requests.py": "numbers of a fixed size, after a check of the length",
    "cdc/debezium/mysql_types.py": "numbers at fixed places of a shape",
    "cdc/mirror/mirror.py": "makes a number of a hash",
    "cdc/verify/mirror_rows.py": "what a comparison has written itself to a temporary file",
    "cli/positions.py": "an option of a command, which the standard library parses",
    "event/log.py": "only calls decoders that are fuzzed",
    "http/data/publishing.py": "makes a number of a hash",
    "http/sql/process.py": "lengths between a node's own processes",
    "http/sql/worker.py": "lengths between a node's own processes",
    "network/packet_channel.py": "lengths between a node's own processes",
    "node/local_cluster/kafka_probe.py": "one number from the node's own gateway",
    "node/view/table.py": "`--live` reaches it",
    "query/statement.py": "only calls DuckDB's parser",
    "schemas/payloads.py": "only calls decoders that are fuzzed",
    "storage/compaction/replaced.py": "what a pass has written itself, behind a checksum",
    "stream/settings.py": "only calls decoders that are fuzzed",
    "stream/stores/state.py": "keys that a processor has written itself",
    "wire/codec/": "`python -m chaos.codec` reaches it",
}
"""Modules that look like parsers, each with the reason why no decoder of the table reaches it."""


def unreached_parsers() -> list[str]:
    """Return their paths within the package, without those of `NOT_FUZZED`."""
    reached = _reached_files()
    names = {
        path.relative_to(PACKAGE).as_posix()
        for path in PACKAGE.rglob("*.py")
        if str(path) not in reached and any(map(_is_parser, ast.walk(ast.parse(path.read_bytes()))))
    }
    return sorted(
        name for name in names if not name.startswith(("testing/", "bench/", *NOT_FUZZED))
    )


def _reached_files() -> set[str]:
    reached: set[str] = set()
    sys.setprofile(lambda frame, *_: reached.add(frame.f_code.co_filename))
    try:
        for name, decoder in DECODERS.items():
            for sample in decoder.samples:
                with suppress(*decoder.may_raise):
                    decoder.decode(sample)
            for seed in range(5):
                try_one(name, random.Random(seed))
    finally:
        sys.setprofile(None)
    return reached


def _is_parser(node: ast.AST) -> bool:
    if isinstance(node, ast.FunctionDef):
        return node.name.startswith(("decode", "parse"))
    unpacking = ("unpack", "unpack_from", "iter_unpack", "unpackb", "from_bytes")
    return isinstance(node, ast.Attribute) and node.attr in unpacking
