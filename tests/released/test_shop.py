"""Today's program continues with what `shop` has stored, and with each of its backups."""

from __future__ import annotations

import asyncio
import base64
import shutil
from datetime import timedelta
from decimal import Decimal
from unittest.mock import Mock, patch

import pytest

from aegis_cluster import StreamingEngine, versions
from aegis_cluster.client.admin.acls import read_acls
from aegis_cluster.client.admin.quotas import list_quotas
from aegis_cluster.host import system
from aegis_cluster.http.access import AccessControl, GatewayListener
from aegis_cluster.http.app import application
from aegis_cluster.http.data.engines import Engines
from aegis_cluster.http.data.routes import DataRoutes
from aegis_cluster.kafka.messages.topics import DescribeConfigsRequest, DescribeConfigsResource
from aegis_cluster.limits import MIB
from aegis_cluster.stream.stores.sqlite_store import SqliteStore
from chaos.kafka.share_member import GROUP
from tests.http.listening import listening
from tests.integration.golden import unpack
from tests.kafka.wire import Wire
from tests.released import every, gateways, outputs, program, shop
from tests.released.dates import SOON, STORED, YEARS_LATER, booted_at
from tests.released.embedded import finalize, release_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), every("shop.tar.gz")]


@pytest.fixture
def folder(file, tmp_path):
    folder = tmp_path / file.parent.name
    unpack(file, folder)
    return folder


def payloads(messages) -> list:
    return [message.payload for message in messages]


async def go_on_with_reminders(engine, folder, date) -> None:
    reminders = ["arrived", "due", "committed", "next year", "in nine years"]
    count = 3 if date == SOON else 4
    arrived = await program.until(engine, "reminders", count)
    assert (arrived[1].key, arrived[1].headers) == ("k", {"a": "b"})
    await engine.publish("reminders", "new", delay=0.01)
    arrived = await program.until(engine, "reminders", count + 1)
    assert payloads(arrived) == [*reminders[:count], "new"]
    waiting = [
        row for row in await engine.list_delayed("reminders") if row.due > date + timedelta(1)
    ]
    assert payloads(row.message for row in waiting) == reminders[count:]
    assert (waiting[-1].due - STORED).days == 9 * 365
    assert await engine.cancel((folder / "receipt").read_text())


async def go_on_with_mails(engine) -> None:
    async with shop.mails_of(engine) as mails:
        (letter,) = await mails.dead_letters()
        assert (letter.message.payload, letter.error) == (1, "no such address")
        retries = await shop.take(mails, len(shop.RETRIES))
        assert sorted(payloads(retries)) == [*shop.RETRIES]
        assert {message.delivery_count for message in retries} == {2}
        await mails.ack(retries)
        await mails.replay_dead_letters()
        assert payloads(await shop.take(mails, 1)) == [1]


def go_on_with_couriers(address: str) -> None:
    with Wire(address) as wire, shop.courier(wire) as member:
        assert shop.acquire(wire, member, 2) == [(1, 2, b"released"), (4, 1, b"new")]
        shop.settle(member, {1: shop.ACCEPT, 4: shop.ACCEPT})
        request = DescribeConfigsRequest([DescribeConfigsResource(GROUP, "couriers", None)])
        configs = {(row.name, row.value) for row in wire.ask(request).results[0].configs}
        assert shop.SHARE_CONFIGS.items() <= configs


async def go_on_with_billing(engine, folder) -> int:
    """Return how many state files were built again from the beginning of their changelog."""

    def load(store, *arguments, plain=SqliteStore.load):
        checkpoints.append(store.checkpoint)
        plain(store, *arguments)

    checkpoints = []
    await shop.send(engine, "receipts", "ann", "card", 2)
    for minute in (3, 30):
        await shop.send(engine, "carts", "ann", shop.Cart(Decimal(minute)), minute)
    await shop.send(engine, "receipts", "nobody", "cash", 30)
    same_boot = Mock(wraps=system, boot_id=STORED.isoformat)  # no file of another is trusted
    with (
        patch("aegis_cluster.stream.stores.sqlite_store.system", same_boot),
        patch.object(SqliteStore, "load", load),
    ):
        async with await shop.processor(engine, folder).start():
            invoices = await program.until(engine, "invoices", 4)
            visits = await program.until(engine, "visits", 2)
    assert sorted(payloads(invoices)) == [
        *(f"Ann: Cart(total=Decimal('{total}')) card" for total in ("1.50", "3", "30")),
        "Bob: Cart(total=Decimal('1.50')) cash",
    ]
    assert {visit.key: visit.payload for visit in visits} == {"ann": "4.50", "bob": "1.50"}
    return checkpoints.count(0)


async def go_on_with_logins(engine, folder) -> None:
    await shop.log_in(engine)
    async with shop.logins_of(engine, folder) as logins:
        await logins.catch_up()
        assert logins.state("ann") == {"since": program.TIME, "versions": (0, 1, 2)}
        # 0.6's archive is from Python 3.11, whose fingerprints cannot be checked here.
        is_recomputed = folder.name == "0.6.0"
        assert logins.applied == (3 if is_recomputed else 2), "the file has the first event"


async def go_on_with_rights(engine, folder, date) -> None:
    assert set(await list_quotas(engine.cluster, engine.deadline(None))) == {
        (("ann", None), MIB, 5 * MIB),
        (("<default>", None), 20 * MIB, None),
        ((None, "packer"), None, 2 * MIB),
    }
    rules = (await read_acls(engine.cluster, engine.deadline(None))).rules
    assert {rule[1:] for rule in rules if rule[0] == "User:ann"} == {
        ("allow", "read", "topic", "mails", "prefixed", "*"),
        ("deny", "all", "topic", "mails.dead", "literal", "*"),
        ("allow", "read", "topic", "ledger", "literal", "192.0.2.1"),
    }
    logins = {name: f"Bearer {(folder / f'{name}.token').read_text()}" for name in shop.TOKENS}
    logins["password"] = f"Basic {base64.b64encode(f'ann:{outputs.PASSWORD}'.encode()).decode()}"
    assert await topics_seen(engine, logins) == {
        "password": ["mails"],
        "lasting": ["mails"],
        "expiring": ["mails"] if date == SOON else 401,
        "removed": 401,
    }


async def topics_seen(engine, logins: dict[str, str]) -> dict:
    """Return the topics that each login sees over HTTP, or the status of its refusal."""
    gate, engines = AccessControl(engine.session), Engines(lambda _: engine._node.another_client())
    app = application(DataRoutes(engines).routes(), GatewayListener(gate, True), host="127.0.0.1")
    seen = {}
    try:
        async with listening(app) as (_, port):
            for name, login in logins.items():
                status, topics = await asyncio.to_thread(
                    outputs.http, port, "GET", "/topics", authorization=login
                )
                seen[name] = topics if status == 200 else status
    finally:
        await engines.close()
        await gate.close()
    return seen


async def go_on(folder, date) -> int:
    """Return what `go_on_with_billing` does."""
    async with StreamingEngine.open(folder / "engine") as engine:
        await go_on_with_reminders(engine, folder, date)
        await go_on_with_mails(engine)
        await go_on_with_logins(engine, folder)
        await go_on_with_rights(engine, folder, date)
        rebuilt = await go_on_with_billing(engine, folder)
        await engine.publish("parcels", b"new")
    async with gateways.embedded(folder) as both:
        await asyncio.to_thread(go_on_with_couriers, both.kafka)
        await asyncio.to_thread(gateways.go_on_with_schemas, both)
    return rebuilt


@pytest.mark.parametrize(
    ("date", "is_finalized"),
    [
        pytest.param(SOON, False, id="soon"),
        pytest.param(SOON, True, id="soon, finalized", marks=pytest.mark.release),
        pytest.param(YEARS_LATER, False, id="years later", marks=pytest.mark.release),
        pytest.param(YEARS_LATER, True, id="years later, finalized"),
    ],
)
def test_everything_continues(file, folder, date, is_finalized):
    with booted_at(date):
        if is_finalized:
            finalize(folder)
        rebuilt = asyncio.run(go_on(folder, date))
    assert rebuilt == (0 if date == SOON else 4), "a state file is used unless it is too old"
    assert release_of(folder) == (versions.NEWEST if is_finalized else versions.FLOOR)


def backup(folder, verb: str, *options):
    words = ["backup", verb, folder / "backups", *options, "--json"]
    code, output = outputs.aegis([*map(str, words)])
    assert code == 0
    return output


def test_everything_continues_from_the_last_backup(folder):
    shutil.rmtree(folder / "engine")
    with booted_at(SOON):
        backup(folder, "restore", "--embedded", "--into", folder / "engine")
        asyncio.run(go_on(folder, SOON))
        asyncio.run(program.go_on(folder))


@pytest.mark.release
@pytest.mark.parametrize("is_finalized", [pytest.param(False, marks=pytest.mark.release), True])
def test_the_chain_of_backups_is_continued_restored_and_pruned(folder, is_finalized):
    async def ledgers() -> list:
        async with StreamingEngine.open(folder / "engine") as engine:
            return [payloads(await engine.history(f"ledger-{n}", 9)) for n in (1, 2, 3, 4)]

    with booted_at(YEARS_LATER):
        if is_finalized:
            finalize(folder)
        asyncio.run(shop.back_up(folder, 4))
        backup(folder, "verify")
        for number in (1, 2, 3, 4):
            backup(folder, "prune", "--keep", 5 - number)
            topic = "--topic", "ledger", "--as", f"ledger-{number}"
            backup(folder, "restore", "--backup", number, *topic, "--bootstrap", folder / "engine")
        backup(folder, "verify")
        assert asyncio.run(ledgers()) == [[1], [1, 2], [1, 2, 3], [1, 2, 3, 4]]
