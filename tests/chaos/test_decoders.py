"""Every decoder accepts its input or raises a listed error. `./tools/fuzz` tests more inputs."""

from __future__ import annotations

import ast
import random
import re
import sys
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.decoders import DECODERS, try_one
from tests.test_architecture import PACKAGE, PATHS

NOT_FUZZED = {
    "backup/log_copy.py": "makes a number of a hash",
    "basics/system.py": "a structure of the kernel, of a fixed size",
    "broker/events/indexer.py": "only calls decoders that are fuzzed",
    "broker/feeds/table.py": "what a leader has written itself, behind a checksum",
    "broker/groups/positions.py": "what a replica has written itself, behind a checksum",
    "broker/records/produce.py": "makes a number of a hash",
    "broker/subscriptions/readers.py": "makes a number of a hash",
    "broker/subscriptions/requests.py": "numbers of a fixed size, after a check of the length",
    "cdc/debezium/mysql_types.py": "numbers at fixed places of a shape",
    "cdc/mirror/mirror.py": "makes a number of a hash",
    "cdc/verify/mirror_rows.py": "what a comparison has written itself to a temporary file",
    "cli/start.py": "an option of a command, which the standard library parses",
    "event/log.py": "only calls decoders that are fuzzed",
    "http/data/publishing.py": "makes a number of a hash",
    "http/schemas/encoding.py": "the id of a schema, from a record that was decoded by it",
    "http/schemas/payloads.py": "only calls libraries, and keeps what they refuse as bytes",
    "http/sql/process.py": "lengths between a node's own processes",
    "http/sql/worker.py": "lengths between a node's own processes",
    "http/ui/sending.py": "the id of a schema, from a record that was decoded by it",
    "network/packet_line.py": "lengths between a node's own processes",
    "node/kafka_probe.py": "one number from the node's own gateway",
    "node/view/table.py": "`--live` reaches it",
    "query/statement.py": "only calls DuckDB's parser",
    "storage/compaction/replaced.py": "what a pass has written itself, behind a checksum",
    "stream/settings.py": "only calls decoders that are fuzzed",
    "stream/state.py": "keys that a processor has written itself",
    "wire/partitioner.py": "makes a hash of any bytes",
}
"""Modules that look like parsers, each with the reason why no decoder of the table reaches it."""


@pytest.mark.simulation
@pytest.mark.timeout(300)  # the test only computes, so it takes longer on a busy machine
@pytest.mark.parametrize("name", DECODERS)
@settings(max_examples=40, deadline=None)
@given(seed=st.integers(0, 2**32))
def test_every_decoder_accepts_or_rejects_any_bytes(name: str, seed: int) -> None:
    try_one(name, random.Random(seed))


def test_decoders_accept_their_samples() -> None:
    """The fuzzed inputs are made from these samples, so the samples must be valid."""
    for name, decoder in DECODERS.items():
        if decoder.samples and name not in {"journal", "sparse index", "csv", "json lines"}:
            decoder.decode(decoder.samples[0])


def is_parser(node: ast.AST) -> bool:
    if isinstance(node, ast.FunctionDef):
        return bool(re.match("decode|parse", node.name))
    unpacking = ("unpack", "unpack_from", "iter_unpack", "unpackb", "from_bytes")
    return isinstance(node, ast.Attribute) and node.attr in unpacking


@pytest.mark.simulation
def test_the_decoders_reach_every_module_with_a_parser() -> None:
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
    missed = {
        str(path.relative_to(PACKAGE))
        for path in PATHS
        if str(path) not in reached and any(map(is_parser, ast.walk(ast.parse(path.read_bytes()))))
    }
    assert {
        one for one in missed if not one.startswith(("testing/", "bench/"))
    } <= NOT_FUZZED.keys()
