"""An offer has the offsets that reading its batches record by record finds."""

from __future__ import annotations

import random

from aegis_cluster.kafka.share import scanning
from aegis_cluster.wire.batch import with_header
from aegis_cluster.wire.layout import CONTROL_BIT, TRANSACTIONAL_BIT, batch_header
from tests.kafka.batches import around, record

WIDTH = 4
KINDS = [0, 0, TRANSACTIONAL_BIT, TRANSACTIONAL_BIT, TRANSACTIONAL_BIT | CONTROL_BIT]


def some_batch(chance, base):
    """Return a batch from which compaction may have removed records, and their offsets."""
    deltas = sorted(chance.sample(range(WIDTH), chance.randint(0, WIDTH)))
    data = around(b"".join(map(record, deltas)), len(deltas))
    header = batch_header(data)._replace(
        base_offset=base,
        last_offset_delta=WIDTH - 1,
        attributes=chance.choice(KINDS),
        producer_id=chance.randrange(2),
    )
    return memoryview(with_header(data, header)), header, [base + delta for delta in deltas]


def test_random_batches(monkeypatch):
    chance, bases = random.Random(0), range(0, 4 * WIDTH, WIDTH)
    for _ in range(300):
        first, capacity = chance.randrange(WIDTH), chance.choice([2, 5, 99])
        monkeypatch.setattr(scanning, "SUBSCRIPTION_REPORT_OFFSETS_MAX", capacity)
        batches, aborted = (
            [some_batch(chance, base) for base in bases],
            chance.choice([None, [(1, 4, 8)]]),
        )
        kept = [
            [offset for offset in offsets if offset >= first]
            for _, header, offsets in batches
            if not header.is_control
            and not (
                aborted
                and header.is_transactional
                and header.producer_id
                and header.base_offset in (4, 8)
            )
        ]
        every = [offset for offsets in kept for offset in offsets]
        offer = scanning.offer_of(7, first, [data for data, _, _ in batches], aborted)
        offered = [offset for run in offer.runs for offset in range(*run)]
        assert offered == [offset for offset in every if offset < offer.end]
        if len(every) > capacity:
            assert max(0, capacity - WIDTH) < len(offered) <= capacity
            continue
        assert offer.end == bases.stop
        assert list(offer.batches) == [(each[0], each[-1] + 1) for each in kept if each[1:]]
        has_transactions = any(h.attributes == TRANSACTIONAL_BIT and h.count for _, h, _ in batches)
        assert offer.may_abort == (has_transactions and aborted is None)
