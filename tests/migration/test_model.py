"""Batches and the comparison, against random logs."""

import random

import pytest

from aegis_cluster.ids import TopicPartition
from aegis_cluster.migration.batches import batches_of
from aegis_cluster.migration.comparing import Comparison, Difference
from aegis_cluster.migration.source import Chunk
from aegis_cluster.wire.batch import batch_header, check_client_batch, decode_batch
from aegis_cluster.wire.compression import CODEC_OF_NAME
from chaos.model_kafka import ModelLog

ODD = (None, b"", b"a", b"b", b"c")


def random_log(rng, keys=ODD, values=ODD):
    log = ModelLog()
    for _ in range(rng.randrange(40)):
        log.skip(rng.choice((0, 0, 0, 1, 9, 2**31 + 1)))
        headers = [(rng.choice(("", "h")), rng.choice(ODD)) for _ in range(rng.randrange(3))]
        log.append(rng.choice(keys), rng.choice(values), rng.choice((-1, 0, 5, 2**41)), headers)
    log.skip(rng.randrange(3))
    return log


@pytest.mark.parametrize("seed", range(60))
def test_batches_cover_all_offsets_and_keep_all_records(seed):
    rng = random.Random(seed)
    log = random_log(rng, values=(*ODD, bytes(100_000)))
    chunk = Chunk(TopicPartition("t", 0), log.records, log.end, has_append_times=seed % 3 == 0)
    start = position = rng.choice([0, *(record[0] for record in log.records)])
    decoded = []
    for batch in batches_of(chunk, start, rng.choice(list(CODEC_OF_NAME))):
        header = check_client_batch(batch, was_stored=True)
        assert header.base_offset == position
        position += batch_header(batch).last_offset_delta + 1
        decoded += [(*record[:4], list(record[4])) for record in decode_batch(batch)]
    assert (position, decoded) == (log.end, [r for r in log.records if r[0] >= start])


def differs(theirs, ours, cut, *, is_compacted, watched=()):
    comparison = Comparison(is_compacted=is_compacted, watched=watched)
    try:
        for offsets in (range(cut), range(cut, 2**62)):
            comparison.begin_range(record for record in theirs if record[0] in offsets)
            comparison.add(record for record in ours if record[0] in offsets)
            comparison.end_range()
        undecided = comparison.finish()
    except Difference:
        return True
    assert not (watched and undecided)
    return bool(undecided) and differs(theirs, ours, cut, is_compacted=True, watched=undecided)


def table_of(records):
    newest = {record[2]: record for record in records}
    return {key: record for key, record in newest.items() if record[3] is not None}


def test_two_sides_agree_only_if_their_readers_would():
    for seed in range(1_000):
        rng = random.Random(seed)
        records = random_log(rng, keys=ODD[1:]).records
        kept = rng.choice((0.8, 0.97))
        theirs, ours = ([record for record in records if rng.random() < kept] for _ in range(2))
        cut = rng.choice([0, *(record[0] for record in records)])
        assert differs(theirs, ours, cut, is_compacted=False) == (theirs != ours), seed
        tables_differ = table_of(theirs) != table_of(ours)
        assert differs(theirs, ours, cut, is_compacted=True) == tables_differ, seed
