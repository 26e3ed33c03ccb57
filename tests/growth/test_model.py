"""Random histories of a growing topic, compared with one list of all records."""

import random
import zlib

import pytest

from aegis_cluster.client.read.scan import by_generation
from aegis_cluster.wire.descriptions import TopicInfo, TopicSettings
from aegis_cluster.wire.growth import Growth
from aegis_cluster.wire.moved_keys import MovedKeys
from aegis_cluster.wire.partitioner import key_hash


def history(rng, hashed):
    """Return the logs, their growth, and the records in the order of their writes."""
    logs = [[] for _ in range(rng.randint(1, 3))]
    boundaries, written = [], []
    for number in range(300):
        if rng.random() < 0.02:
            boundaries.append(tuple(map(len, logs)))
            logs += [[] for _ in range(rng.choice((1, 2, len(logs))))]
        record = b"%d" % rng.randrange(40), None if rng.random() < 0.3 else number
        logs[hashed(record[0]) % len(logs)].append(record)
        written.append(record)
    return logs, Growth(len(boundaries), 0, tuple(boundaries)), written


def read(rng, logs, growth):
    info = TopicInfo("t", TopicSettings(), (), growth=growth)
    for ranges in by_generation(info, {n: range(len(log)) for n, log in enumerate(logs)}):
        for number in rng.sample(sorted(ranges), len(ranges)):
            yield from filter(None, (logs[number][offset] for offset in ranges[number]))


def values(records):
    return {key: value for key, value in dict(records).items() if value is not None}


def compacted(log, moved):
    newest = {key: offset for offset, (key, _) in enumerate(log)}
    return [
        (key, value)
        if newest[key] == offset and (value is not None or moved.may_have_moved(key, offset))
        else None
        for offset, (key, value) in enumerate(log)
    ]


def has_wrong_values(seed, hashed):
    rng = random.Random(seed)
    logs, growth, written = history(rng, hashed)
    logs = [compacted(log, MovedKeys(growth, n, len(logs))) for n, log in enumerate(logs)]
    return values(read(rng, logs, growth)) != values(written)


@pytest.mark.parametrize("seed", range(50))
def test_generations_have_each_key_in_order(seed):
    rng = random.Random(seed)
    logs, growth, written = history(rng, key_hash)
    by_key = [sorted(records, key=lambda r: r[0]) for records in (read(rng, logs, growth), written)]
    assert by_key[0] == by_key[1]


@pytest.mark.parametrize("hashed", [key_hash, zlib.crc32])
def test_compaction_leaves_the_newest_value_of_each_key(hashed):
    assert not any(has_wrong_values(seed, hashed) for seed in range(100))


def test_the_model_finds_a_tombstone_that_goes_too_soon(monkeypatch):
    monkeypatch.setattr(MovedKeys, "may_have_moved", lambda *_: False)
    assert any(has_wrong_values(seed, key_hash) for seed in range(10))
