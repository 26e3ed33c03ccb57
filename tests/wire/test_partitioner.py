"""Keys get the same partitions as in Kafka's Java client (murmur2)."""

from __future__ import annotations

import json
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_cluster.errors import Misuse
from aegis_cluster.wire.partitioner import murmur2, partition_for, partitions_for
from tests.wire.golden import GOLDEN
from tests.wire.samples import FIXED

# org.apache.kafka.common.utils.UtilsTest#testMurmur2, signed as Java shows them.
KAFKA_VECTORS = {
    b"21": -973932308,
    b"foobar": -790332482,
    b"a-little-bit-long-string": -985981536,
    b"a-little-bit-longer-string": -1486304829,
    b"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8": -58897971,
    b"abc": 479470107,
}


@pytest.mark.parametrize(("key", "signed"), KAFKA_VECTORS.items())
def test_murmur2_matches_the_vectors_of_kafka(key: bytes, signed: int) -> None:
    assert murmur2(key) == signed % 2**32


def test_keys_keep_their_partitions() -> None:
    vectors = json.loads((GOLDEN / "partitioner-v1.json").read_text())
    for vector in vectors:
        key = bytes.fromhex(vector["key"])
        assert murmur2(key) == vector["murmur2"]
        for partitions, partition in vector["partitions"].items():
            assert partition_for(key, int(partitions)) == partition


@FIXED
@given(st.binary(max_size=300), st.integers(min_value=1, max_value=10_000))
def test_the_partition_is_kafkas_positive_hash_modulo(key: bytes, partitions: int) -> None:
    from aiokafka.partitioner import murmur2 as reference

    want = (reference(key) & 0x7FFFFFFF) % partitions
    assert partition_for(key, partitions) == want


def test_missing_keys_may_be_among_others() -> None:
    keys = [b"mixed %d" % number for number in range(90)]
    want = [(murmur2(key) & 0x7FFFFFFF) % 7 for key in keys]
    assert partitions_for(keys[::2], 7) == want[::2]
    assert partitions_for([None, *keys, None], 7, keyless=5) == [5, *want, 5]


def test_a_topic_without_partitions_is_misuse() -> None:
    with pytest.raises(Misuse):
        partition_for(b"key", 0)


@pytest.mark.parametrize("count", [0, 15, 16, 300, 3_000])
@pytest.mark.parametrize("partitions", [1, 7, 2**31])
def test_many_keys_get_the_partitions_of_kafkas_client(count: int, partitions: int) -> None:
    from aiokafka.partitioner import murmur2 as reference

    rng = random.Random(count)
    lengths = rng.choices([*range(14), 36, 301], k=count)
    keys = [
        rng.choice([rng.randbytes(n), rng.randbytes(n), bytes(n), b"\xff" * n]) for n in lengths
    ]
    want = [(reference(key) & 0x7FFFFFFF) % partitions for key in keys]
    assert partitions_for(keys, partitions) == want
