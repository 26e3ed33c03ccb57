"""Writes numbered records with librdkafka's producer; see the package for arguments and output."""

from __future__ import annotations

import sys
import threading
import time
from functools import partial
from typing import Any, Final

from confluent_kafka import Producer

METADATA_S: Final = 60


def main(bootstrap: str, topic: str, name: str, pause_ms: str, *settings: str) -> None:
    given = dict(setting.split("=", 1) for setting in settings)
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, **given})
    partitions = len(producer.list_topics(topic, METADATA_S).topics[topic].partitions)
    reading = threading.Thread(target=sys.stdin.read, daemon=True)
    reading.start()
    sent = 0
    while reading.is_alive():
        partition = sent % partitions
        notify = partial(_notify, sent, partition)
        producer.produce(topic, f"{name}-{sent}", partition=partition, on_delivery=notify)
        sent += 1
        producer.poll(0)
        time.sleep(int(pause_ms) / 1_000)
    producer.flush()
    print("sent", sent, flush=True)


def _notify(number: int, partition: int, error: Any, message: Any) -> None:
    if error is None:
        offset = message.offset()  # none if only a later batch has shown that it is stored
        print("ok", number, partition, -1 if offset is None else offset, flush=True)
    else:
        print("failed", number, partition, error.name(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
