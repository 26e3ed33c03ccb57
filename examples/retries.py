"""Sends mails, retries those that fail after growing delays, and gives up after three tries.

    python retries.py

Use it for jobs that take long, or that call other systems, such as a mail server. Any number of
workers can run. Each mail is tried until it is sent, also if its worker dies. After three failures
it goes to the topic `mails.dead`. While it waits for its next try, the others are sent. If a worker
dies between `send` and `ack`, its mail is sent twice.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from aegis_cluster import LeasedMessage, LockLost, StreamingEngine

FIRST_DELAY_S = 0.1


def send(address: str) -> None:
    """Call a mail server; here it only looks at the address."""
    if "@" not in address:
        raise ValueError(f"{address!r} is not an address")


async def handle(mail: LeasedMessage) -> None:
    """Send a mail. If that fails, have it delivered again after 0.1 s, 0.2 s, 0.4 s, …"""
    try:
        await asyncio.to_thread(send, mail.payload["to"])
    except Exception as error:  # noqa: BLE001 - no mail may end the worker, however wrong it is
        print(f"try {mail.delivery_count}: {error}")
        await mail.nack(delay=FIRST_DELAY_S * 2 ** (mail.delivery_count - 1))
    else:
        await mail.ack()
        print("sent to", mail.payload["to"])


async def main() -> None:
    async with StreamingEngine.open("./mails-log") as engine:
        await engine.create_topic("mails", exist_ok=True)
        await engine.publish_many("mails", [{"to": "ann@example.org"}, {"to": "nobody"}])
        async with engine.persistent_subscription(
            "mails", "senders", ack_timeout="1m", max_deliveries=3, dead_letter="mails.dead"
        ) as mails:
            while any((await mails.lag()).values()):
                for mail in await mails.poll(10, timeout=1):  # for ever: async for mail in mails
                    with suppress(LockLost):  # it took over a minute, and another worker has it now
                        await handle(mail)
        for letter in await engine.history("mails.dead", 10):
            print("given up:", letter.payload, letter.headers["aegis-dead-letter-deliveries"])


if __name__ == "__main__":
    asyncio.run(main())
