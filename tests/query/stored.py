"""Topics that are lists of batches, so that a test chooses gaps, times and the start of the log."""

import json
from types import SimpleNamespace

from aegis_cluster.client.read.scan import ScanChunk
from aegis_cluster.errors import TopicNotFound
from aegis_cluster.query.sql import run_query
from aegis_cluster.schemas.decoder import Decoder
from aegis_cluster.wire.batch import decode_columns, with_header
from aegis_cluster.wire.layout import batch_header
from tests.kafka import batches


def batch_of(records, codec="none"):
    """records: offset, time, key, value and headers of each."""
    base, first_ms, *_ = records[0]
    body = b"".join(
        batches.record(offset - base, value, key=key, delay=time - first_ms, headers=headers)
        for offset, time, key, value, headers in records
    )
    max_ms = max(record[1] for record in records)
    batch = batches.around(body, len(records), first_ms=first_ms, max_ms=max_ms, codec=codec)
    place = {"base_offset": base, "last_offset_delta": records[-1][0] - base}
    return with_header(batch, batch_header(batch)._replace(**place))


class StoredTopic:
    """The topic "t" as a source of queries. logs: the offsets and the batches of each partition.
    readings: the offsets of each reading, apart from samples."""

    feed_catalog = None

    def __init__(self, logs, kind="log"):
        self._logs, self._kind = logs, kind
        self.readings, self.samples = [], []
        self.decoder = Decoder(lambda *_: None)

    @classmethod
    def of(cls, *partitions):
        """Each partition is one batch of these JSON values or bytes. Times are offsets."""
        listed = (
            [(n, n, None, _stored(value), ()) for n, value in enumerate(values)]
            for values in partitions
        )
        return cls([(range(len(each)), [batch_of(each)] if each else []) for each in listed])

    def sql(self, query, parameters=None, **types):
        table, self.remarks = run_query(
            self, query, parameters, lambda r: r.read_all(), types=types
        )
        return table

    def rows(self, query, **types):
        return [tuple(row.values()) for row in self.sql(query, **types).to_pylist()]

    def topic(self, name):
        if name != "t":
            raise TopicNotFound(name)
        settings = SimpleNamespace(kind=self._kind, holds_events=False)
        return SimpleNamespace(name=name, settings=settings)

    def catalog(self, _feed):
        return self.feed_catalog

    def registry(self, **_):
        return self.decoder

    def offsets(self, _topic, time_ms=None):
        return {
            number: SimpleNamespace(
                log_start=offsets.start,
                last_stable_offset=offsets.stop,
                high_watermark=offsets.stop,
                at_time=None if time_ms is None else _first_at(stored, time_ms),
            )
            for number, (offsets, stored) in enumerate(self._logs)
        }

    def chunks(self, _info, ranges, *, is_counted=True):
        wanted = {number: offsets for number, offsets in ranges.items() if offsets}
        (self.readings if is_counted else self.samples).append(wanted)
        for number, offsets in wanted.items():
            yield ScanChunk(
                number, offsets, [SimpleNamespace(batch=b) for b in self._logs[number][1]]
            )


def _stored(value):
    return value if isinstance(value, bytes) else json.dumps(value).encode()


def _first_at(stored, time_ms):
    records = (record for batch in stored for record in decode_columns(batch).records())
    return next((offset for offset, time, *_ in records if time >= time_ms), None)
