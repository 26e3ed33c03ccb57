"""What a connector has hidden stays so, and its erasure makes no reader miss a change."""

import pytest

from aegis_cluster import versions
from aegis_cluster.cdc import CDCConfig, OutboxConfig, SourceError
from aegis_cluster.cdc.control_topic import store
from aegis_cluster.cdc.hidden_columns import COLUMNS
from aegis_cluster.errors import OffsetOutOfRange
from tests.edits.captured_shop import Version, captured_shop

pytestmark = pytest.mark.usefixtures("quiet")
MASK = {"masks": {"mail": "***"}}


@pytest.fixture
def shop(tmp_path):
    with captured_shop(tmp_path) as shop:
        yield shop


def version(shop, table="users", source=None, **settings):
    return shop.connector(source, tables={table: CDCConfig(**settings)} if settings else {})


def running(shop, **settings):
    connector = version(shop, **settings)
    assert connector.start() is None
    shop.settle(connector)
    return connector


def deploy(shop, **settings):
    connector = running(shop, **settings)
    wait_until_erased(shop, connector)
    connector.stop()


def wait_until_erased(shop, connector):
    shop.until("it is erased", lambda: connector.part.state.erasing is None)


def feed(shop):
    return [change for change in shop.payloads("shop") if change]


def users(shop):
    return [change for change in feed(shop) if change["source"]["table"] == "users"]


def last_user(shop):
    return users(shop)[-1]["after"]


def refusal(shop, **settings):
    rejected = version(shop, **settings)
    (text,) = rejected.plan().refusals
    assert text in str(rejected.start())
    return text


@pytest.mark.parametrize(
    ("hiding", "earlier"),
    [
        (MASK, {}),
        (MASK, {"columns": ["id", "mail"]}),
        ({"columns": ["id", "name"]}, {}),
        ({"columns": ["id", "name"]}, {"columns": ["id", "name", "mail"]}),
        ({"columns": ["id", "name"]}, {"masks": {"name": "***"}}),
    ],
)
def test_a_rollback_is_rejected_until_it_names_the_column(shop, hiding, earlier):
    deploy(shop, **earlier)
    deploy(shop, **hiding, reveal=[*earlier.get("masks", ())])
    assert "reveal=['mail']" in refusal(shop, **earlier)
    assert "@mail" not in str(users(shop))
    deploy(shop, **earlier, reveal=["mail"])
    assert last_user(shop)["mail"] == "4@mail"


def test_a_forgotten_reveal_does_not_take_a_later_mask_off(shop):
    for settings in (MASK, {"reveal": ["mail"]}, MASK):
        deploy(shop, **settings)
    assert "revision=1" in refusal(shop, reveal=["mail"])
    deploy(shop, reveal=["mail"], revision=1)
    assert last_user(shop)["mail"] == "4@mail"


@pytest.mark.parametrize(
    ("migration", "advice"),
    [
        ("ALTER TABLE users RENAME mail TO address", "reveal=['address']"),
        ("ALTER TABLE users RENAME TO people", "reveal=['mail'] in the settings of people"),
    ],
)
def test_a_rename_does_not_take_a_mask_off(shop, migration, advice):
    deploy(shop, **MASK)
    shop.change(migration)
    assert advice in refusal(shop)


def test_a_mask_that_follows_its_column_erases_nothing(shop):
    deploy(shop, **MASK)
    shop.change("ALTER TABLE users RENAME mail TO address")
    assert running(shop, masks={"address": "***"}).part.state.erasing is None
    assert last_user(shop) == {"id": 4, "name": "n4", "address": "***"}


def test_a_mask_is_remembered_while_its_table_is_left_out(shop):
    deploy(shop, **MASK)
    deploy(shop, source={"exclude": ["users"]})
    assert "reveal=['mail']" in refusal(shop)


def test_a_mask_needs_its_table_to_be_captured(shop):
    deploy(shop)
    assert "is not captured" in refusal(shop, source={"exclude": ["users"]}, **MASK)


def test_a_dropped_column_needs_no_mask_and_its_last_changes_stay_hidden(shop):
    deploy(shop, **MASK)
    shop.insert("users")
    shop.change("ALTER TABLE users DROP COLUMN mail")
    deploy(shop)
    assert "9@mail" not in str(feed(shop))


@pytest.mark.parametrize("is_from_0_7", [False, True])
@pytest.mark.parametrize("named", ["city", "*"])
def test_a_new_column_stays_out_until_it_is_named(shop, named, is_from_0_7):
    deploy(shop, **MASK)
    if is_from_0_7:
        shop.topics()
        identity = shop.engine.cluster.metadata.topic("shop").identity
        shop.run(store(shop.engine, COLUMNS, f"shop/{identity}", None))
    shop.change("ALTER TABLE users ADD city DEFAULT 'Rome'")
    connector = running(shop, **MASK)
    assert "city of users" in connector.part.state.warning
    assert connector.run(connector.part.verify()).verdict == "equal"
    assert "Rome" not in str(feed(shop))
    connector.stop()
    assert running(shop, **MASK, reveal=[named]).part.state.warning is None
    assert last_user(shop) == {"id": 4, "name": "n4", "mail": "***", "city": "Rome"}


def test_a_new_column_does_not_get_into_the_feed_as_a_key(shop):
    deploy(shop, **MASK)
    shop.sql(
        "shop.db",
        "CREATE TABLE new (login PRIMARY KEY, name, mail)",
        "INSERT INTO new SELECT mail, name, mail FROM users",
        "DROP TABLE users",
        "ALTER TABLE new RENAME TO users",
    )
    assert isinstance(version(shop, **MASK).start(), SourceError)
    assert not any("@mail" in f"{it.key}{it.payload}" for it in shop.records("shop")[8:])


def test_a_text_in_the_place_of_another_erases_nothing(shop):
    deploy(shop, **MASK)
    assert running(shop, masks={"mail": "hidden"}).part.state.erasing is None


def test_a_retired_mirror_holds_the_erasure_until_it_is_forgotten(shop):
    connector = running(shop)
    mirror = shop.mirror()
    assert mirror.start() is None
    shop.settle(connector, mirror)
    mirror.stop()
    connector.stop()
    masked = running(shop, **MASK)
    shop.sleep(10)
    name = masked.part.state.erasing.partition("caught up: mirror ")[2].partition(". Remove")[0]
    assert "copy.db" in name
    assert masked.part.state.erasing in shop.aegis("cdc status").replace("\n", " ")
    shop.aegis(f"consumer forget {name}")
    wait_until_erased(shop, masked)
    assert len(feed(shop)) == 8


def test_a_queue_holds_the_erasure(shop):
    deploy(shop)

    async def create():
        async with shop.engine.persistent_subscription("shop", "audit", start="earliest"):
            pass

    shop.run(create())
    masked = running(shop, **MASK)
    shop.sleep(10)
    assert "caught up: queue" in masked.part.state.erasing


def test_a_reader_without_a_name_learns_that_it_was_passed(shop):
    deploy(shop)
    subscriber = shop.engine.subscribe("shop", start="earliest")
    shop.run(subscriber.__aenter__())
    deploy(shop, **MASK)

    async def read():
        await subscriber.seek(0, 1)
        await subscriber.poll(timeout=5)

    with pytest.raises(OffsetOutOfRange):
        shop.run(read())


def test_an_erasure_repeats_no_message_of_an_outbox(shop):
    config = OutboxConfig(table="orders", topic="events", key="id", payload="name", headers=[])
    router = Version(shop, lambda engine: shop.cdc(engine, connector=False).outbox(config))
    deploy(shop)
    assert router.start() is None
    for settings in (MASK, {"masks": {"mail": "***", "name": "***"}}):
        deploy(shop, **settings)
    assert len(shop.payloads("events")) == 4
    assert router.run(router.part.healthy())


def test_an_erasure_waits_until_no_node_can_go_back(shop, monkeypatch):
    deploy(shop)
    with monkeypatch.context() as patch:
        patch.setattr(versions, "ERASURES", versions.ERASURES._replace(since=versions.NEWEST + 1))
        masked = running(shop, **MASK)
        shop.sleep(3)
        assert "aegis cluster finalize" in masked.part.state.erasing
        assert last_user(shop)["mail"] == "***"
    wait_until_erased(shop, masked)
    assert [change["op"] for change in feed(shop)] == ["r"] * 8
