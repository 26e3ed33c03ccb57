"""What release 0.3.0 stores beyond `program` and `gateways`: delayed messages, dead letters, share
groups, ACLs, quotas, tokens, richer state files, and a chain of three backups of all that.

`python -m tests.released.shop FOLDER` stores it at the date `STORED`; `test_shop.py` continues.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

from aegis_cluster import Message, StreamingEngine
from aegis_cluster.event import Event, EventStore, ProjectionRunner, StateProjection
from aegis_cluster.stream import Session, StreamProcessor, Sum
from chaos.kafka.share_member import ShareMember, acquired_in, configure
from tests.kafka.wire import Wire, ask_until
from tests.released import gateways, program
from tests.released.dates import STORED, booted_at
from tests.released.outputs import aegis
from tests.waiting import WAIT_MAX_S

TOPICS = (
    *("ledger", "reminders", "mails", "mails.dead", "parcels"),
    *("customers", "carts", "receipts", "invoices", "visits"),
)


# ---- delayed messages


async def store_reminders(engine: StreamingEngine, folder: Path) -> None:
    await engine.publish("reminders", "arrived", delay=0.01)
    await program.until(engine, "reminders", 1)
    await engine.publish(
        "reminders", Message(key="k", payload="due", headers={"a": "b"}), delay="30m"
    )
    await (await engine.publish("reminders", "cancelled", delay="40m")).cancel()
    async with engine.producer(transactional_id="reminding") as producer:
        with suppress(RuntimeError):
            async with producer.transaction() as transaction:
                await (await transaction.send("reminders", "aborted", delay="50m"))
                raise RuntimeError("undo it")
        async with producer.transaction() as transaction:
            await transaction.send("reminders", "committed", delay="1h")
    await engine.publish("reminders", "next year", at=STORED + timedelta(days=365))
    receipt = await engine.publish("reminders", "in nine years", delay=timedelta(days=9 * 365))
    (folder / "receipt").write_text(receipt.id)


# ---- a queue with dead letters, and with so many delayed retries that they wait on disk

RETRIES = range(2, 1_100)


def mails_of(engine: StreamingEngine):
    options = {"dead_letter": "mails.dead", "max_in_flight": 2_000, "ack_timeout": "10m"}
    return engine.persistent_subscription("mails", "senders", **options)


async def take(queue, count: int) -> list:
    taken = []
    async with asyncio.timeout(WAIT_MAX_S):
        while len(taken) < count:
            taken += await queue.poll(count - len(taken), timeout=1)
    return taken


async def store_mails(engine: StreamingEngine) -> None:
    await engine.publish_many("mails", list(range(RETRIES.stop)))
    async with mails_of(engine) as mails:
        taken = await take(mails, RETRIES.stop)
        await mails.nack(taken[RETRIES.start :], delay="1h")
        await mails.nack(taken[: RETRIES.start], retry=False, reason="no such address")
        await program.until(engine, "mails.dead", 2)
        await mails.replay_dead_letters(lambda letter: letter.message.payload == 0)
        await mails.ack(await take(mails, 1))


# ---- a share group

ACCEPT, RELEASE, REJECT = 1, 2, 3
SHARE_CONFIGS = {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": "60000"}


@contextmanager
def courier(wire: Wire):
    member = ShareMember(wire.ask, "couriers", "courier-1")
    wire.wait_until(lambda: member.beat(["parcels"]) and member.partitions, "it has a partition")
    yield member
    member.acknowledge(share_session_epoch=-1)
    member.beat(member_epoch=-1)


def acquire(wire: Wire, member: ShareMember, count: int) -> list:
    """Return the offset, delivery count and value of at least so many records."""
    records = []

    def has_all() -> bool:
        for topic in member.fetch(max_wait_ms=100).responses:
            records.extend(record for row in topic.partitions for record in acquired_in(row))
        return len(records) >= count

    wire.wait_until(has_all, "the member has its records")
    return sorted(records)


def settle(member: ShareMember, types: dict[int, int]) -> None:
    (topic,) = member.acknowledge({member.partitions[0]: types}).responses
    assert [row.error_code for row in topic.partitions] == [0]


def store_couriers(address: str) -> None:
    with Wire(address) as wire:
        request = configure("couriers", SHARE_CONFIGS)
        ask_until(wire, request, lambda answer: not answer.responses[0].error_code)
        with courier(wire) as member:
            acquire(wire, member, 4)
            settle(member, dict(enumerate([ACCEPT, RELEASE, REJECT, ACCEPT])))


# ---- state files


@dataclass
class Cart:
    total: Decimal


def processor(engine: StreamingEngine, folder: Path) -> StreamProcessor:
    """Its state has a table, models that wait for a partner, and an open session."""
    app = StreamProcessor(engine, "billing", state_dir=folder / "billing")
    carts = app.source("carts", type=Cart)
    paid = carts.join(
        app.source("receipts"), lambda cart, how: f"{cart!r} {how}", within="1h", grace=0
    )
    paid.join(app.table("customers"), lambda text, name: f"{name}: {text}").sink("invoices")
    carts.window(Session("10m"), grace=0).aggregate(Sum("total")).map(str).sink("visits")
    return app


async def send(engine: StreamingEngine, topic: str, key: str, payload, minute: int) -> None:
    time = program.TIME + timedelta(minutes=minute)
    await engine.publish(topic, payload, key=key, timestamp=time)


class Logins(StateProjection):
    """JSON does not hold its state."""

    name = "logins"

    def fold(self, state, event):
        return {"since": program.TIME, "versions": (*state.get("versions", ()), event.version)}


def logins_of(engine: StreamingEngine, folder: Path) -> ProjectionRunner:
    return ProjectionRunner(EventStore(engine, "logins"), Logins(), folder / "logins.sqlite")


async def log_in(engine: StreamingEngine) -> None:
    await EventStore(engine, "logins", partitions=1).append("ann", Event("LoggedIn", {}))


async def store_states(engine: StreamingEngine, folder: Path) -> None:
    for name in ("ann", "bob"):
        await send(engine, "customers", name, name.title(), 0)
        await send(engine, "carts", name, Cart(Decimal("1.50")), 0)
    await send(engine, "receipts", "bob", "cash", 1)
    async with await processor(engine, folder).start():
        await program.until(engine, "invoices", 1)
    await log_in(engine)
    async with logins_of(engine, folder) as logins:
        await logins.catch_up()
    await log_in(engine)


# ---- users, tokens, ACLs and quotas

COMMANDS = """
user add ann
acl add --user root --allow all --cluster
acl add --user ANONYMOUS --allow all --cluster --topic * --group * --queue * --subject *
acl add --user ann --allow read --topic mails*
acl add --user ann --deny all --topic mails.dead
acl add --user ann --allow read --topic ledger --host 192.0.2.1
acl add --user ann --allow read --topic carts
acl remove --user ann --allow read --topic carts
quota set --user ann --write 1MB/s --read 5MB/s
quota set --default --write 20MB/s
quota set --client-id packer --read 2MB/s
acl enable --without-keys
"""
TOKENS = {"lasting": "never", "expiring": "90d", "removed": "never"}


def store_rights(folder: Path) -> None:
    def command(line: str):
        code, output = aegis([*line.split(), "--json", "--bootstrap", str(folder / "engine")])
        assert code == 0, line
        return output

    for line in COMMANDS.strip().splitlines():
        command(line)
    for name, life in TOKENS.items():
        token = command(f"user token add ann --expires {life} --note {name}")
        (folder / f"{name}.token").write_text(token["token"])
    command(f"user token remove {token['id']}")


# ---- all of it


async def back_up(folder: Path, number: int) -> None:
    """Each backup has one more entry of the ledger."""
    async with StreamingEngine.open(folder / "engine") as engine:
        await engine.publish("ledger", number)
        await engine.backup(folder / "backups")


async def store(folder: Path) -> None:
    await program.store(folder)
    async with StreamingEngine.open(folder / "engine") as engine:
        for topic in TOPICS:
            await engine.create_topic(topic, retention="unlimited")
    await back_up(folder, 1)
    async with StreamingEngine.open(folder / "engine") as engine:
        await store_reminders(engine, folder)
        await store_mails(engine)
        await store_states(engine, folder)
        await engine.publish_many("parcels", [b"accepted", b"released", b"rejected", b"accepted"])
    await back_up(folder, 2)
    async with gateways.embedded(folder) as both:
        await asyncio.to_thread(store_couriers, both.kafka)
        await asyncio.to_thread(gateways.store_schemas, both)
    await asyncio.to_thread(store_rights, folder)
    await back_up(folder, 3)


if __name__ == "__main__":
    from tests.released import shop  # stored models have the name of their module

    with booted_at(STORED):
        asyncio.run(shop.store(Path(sys.argv[1])))
