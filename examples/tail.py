"""Follows all topics whose names begin with "app.", without asyncio.

    python tail.py

Use it for threads that share one engine: here one publishes, and the other reads. If a message
cannot be handled, it is delivered again, before later ones of its partition. The log is in
./tail-data.
"""

from __future__ import annotations

import sys
import threading

from aegis_cluster.sync import StreamingEngine

TOPICS = ("app.login", "app.payment")


def publish(engine: StreamingEngine) -> None:
    for number in range(5):
        for topic in TOPICS:
            engine.publish(topic, {"number": number})


def main() -> None:
    with StreamingEngine.open("./tail-data") as engine:
        for topic in TOPICS:
            engine.create_topic(topic, exist_ok=True)
        handled = 0
        failed_once: set[tuple[str, int]] = set()
        with engine.subscribe("app.*") as events:
            writer = threading.Thread(target=publish, args=(engine,))
            writer.start()
            while handled < 5 * len(TOPICS):
                for message in events.poll(max_records=1, timeout=5):
                    number = message.payload["number"]
                    if number == 3 and (message.topic, message.offset) not in failed_once:
                        failed_once.add((message.topic, message.offset))
                        events.nack(message)  # deliver it again, before later ones of its partition
                        continue
                    handled += 1
                    sys.stdout.write(f"{message.topic}: {number}\n")
            writer.join()


if __name__ == "__main__":
    main()
