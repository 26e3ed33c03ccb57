"""The windowed count in Quix Streams. It runs in a process of its own, with its own libraries.

Arguments: the brokers, the source, and its number of records. Each line of input names a sink. The
answer is the records a second of a new application, from its first record until all are committed.
"""

from __future__ import annotations

import sys
import time
from datetime import timedelta
from importlib import import_module
from typing import Any


def main(brokers: str, source: str, records: str, *, sink: str) -> None:
    quix, windows = map(import_module, ("quixstreams", "quixstreams.dataframe.windows"))
    left, begun = int(records), 0.0

    def processed(*_: object) -> None:
        nonlocal left, begun
        begun, left = begun or time.perf_counter(), left - 1
        if not left:
            app.stop()

    def event_ms(value: dict[str, Any], *_: object) -> int:
        return round(float(value["created_at"]) * 1_000)

    app = quix.Application(
        brokers,
        consumer_group=sink,
        auto_offset_reset="earliest",
        processing_guarantee="exactly-once",
        commit_interval=30.0,  # until a commit, its state stays in memory
        consumer_extra_config={"queued.min.messages": 1_000_000, "fetch.queue.backoff.ms": 10},
        producer_extra_config={"linger.ms": 100, "transaction.timeout.ms": 300_000},
        broker_availability_timeout=0,  # it would be checked after each record
        on_message_processed=processed,
        state_dir="quix",
        loglevel="WARNING",
    )
    frame = app.dataframe(app.topic(source, timestamp_extractor=event_ms))
    counts = frame.tumbling_window(timedelta(minutes=1)).agg(value=windows.Count())
    counts.final(closing_strategy="partition").to_topic(app.topic(sink))
    app.run()
    sys.stdout.write(f"{int(records) / (time.perf_counter() - begun)}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    for line in sys.stdin:
        main(*sys.argv[1:], sink=line.strip())
