"""Settings must name existing tables and columns, and a rename does not end them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCConfig, CDCEngine, ChangeSource, Insert, Operation, SQLiteSource
from aegis_cluster.cdc.names import Tables
from aegis_cluster.cdc.table_settings import TableSettings
from aegis_cluster.errors import ConfigError
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable
    from pathlib import Path

MASKED = CDCConfig(masks={"mail": "***"})


def table(name: str) -> ChangeSource:
    return ChangeSource("shop", "public", name, "postgresql")


def looked(settings: dict[str, CDCConfig], now: Any, before: Any = None, **renamed: str) -> Any:
    """Return the message that refuses the settings, or an empty text."""
    before = now if before is None else before
    tables = Tables(
        {table(name): columns for name, columns in now.items()},
        {table(name): [columns] for name, columns in before.items()},
        {table(new): table(old) for new, old in renamed.items()},
    )
    found = TableSettings(settings)
    try:
        found.update_tables(tables)
    except ConfigError as error:
        return str(error)
    return ""


USERS = {"users": ["id", "mail"], "orders": ["id", "amount"]}


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"users": MASKED}, ""),
        ({"public.users": MASKED}, ""),
        ({"*": MASKED}, ""),
        ({"user": MASKED}, "did you mean 'users'?"),
        ({"public.user": MASKED}, "did you mean 'public.users'"),
        ({"Users": MASKED}, "did you mean 'users'?"),  # PostgreSQL distinguishes capitals
        ({"x*": MASKED}, "there are: orders, users."),
        ({"users": CDCConfig(masks={"Mail": "*"})}, "did you mean 'mail'?"),
        ({"users": CDCConfig(columns=["id", "name"])}, "there are: id, mail."),
        ({"*": CDCConfig(columns=["id", "mail", "amuont"])}, "did you mean 'amount'?"),
        ({"users": MASKED, "*": CDCConfig(masks={"mail": "*"})}, "there are: amount, id."),
    ],
)
def test_settings_for_an_unknown_table_or_column_are_refused(
    settings: dict[str, CDCConfig], said: str
) -> None:
    reported = looked(settings, USERS)
    assert (said in reported) if said else not reported


CONTACT = CDCConfig(masks={"contact": "***"})
OTHER = {"users": ["id", "contact"], "orders": ["id", "amount"]}
CLIENTS = {"clients": ["id", "mail"], "orders": ["id", "amount"]}


@pytest.mark.parametrize(
    ("settings", "now", "renamed", "said"),
    [
        ({"users": MASKED}, OTHER, {}, "no column mail any more, and"),
        ({"*": MASKED}, OTHER, {}, "contact is new"),
        ({"users": CONTACT}, OTHER, {}, ""),
        ({"users": CDCConfig(masks={"mail": "*", "contact": "*"})}, OTHER, {}, ""),
        # The column was dropped, so there is nothing to hide.
        ({"users": MASKED}, {"users": ["id"]}, {}, ""),
        ({"users": MASKED}, CLIENTS, {"clients": "users"}, "is called public.clients now"),
        ({"users": MASKED, "*": CDCConfig()}, CLIENTS, {"clients": "users"}, "is called"),
        ({"clients": MASKED}, CLIENTS, {"clients": "users"}, ""),
        ({"clients": MASKED, "*": CDCConfig()}, CLIENTS, {"clients": "users"}, ""),
        ({"*": MASKED}, CLIENTS, {"clients": "users"}, ""),
        ({"users": MASKED}, {"orders": ["id"]}, {}, ""),
        ({"users": MASKED}, {**USERS, "old": ["id", "mail"]}, {"old": "users", "users": "new"},
         "is called public.old now"),
    ],
)  # fmt: skip
def test_settings_for_a_renamed_table_or_column_are_refused_until_they_are_updated(
    settings: dict[str, CDCConfig], now: Any, renamed: dict[str, str], said: str
) -> None:
    reported = looked(settings, now, USERS, **renamed)
    assert (said in reported) if said else not reported


# ---- with a running connector


async def everything(engine: StreamingEngine) -> str:
    """Return everything in the feed as text. A rejected first start leaves no feed."""
    if "shop" not in await engine.list_topics():
        return "[]"
    return repr([message.payload for message in await engine.history("shop", 1000)])


async def captured(
    path: Path,
    shop: Path,
    tables: dict[str, CDCConfig],
    work: Callable[[], Any] = lambda: None,
    *,
    until: str | None = None,
) -> tuple[str, str]:
    """Run a connector, call `work`, and return the error that ended the connector and the feed as
    text.

    until: the connector runs until the feed has this text and all changes so far; None: until it
    fails.
    """
    async with asyncio.timeout(60), StreamingEngine.open(path / "data") as engine:
        said = ""
        try:
            async with CDCEngine(engine, SQLiteSource(shop), tables=tables) as cdc:
                work()
                while (
                    until is None
                    or until not in await everything(engine)
                    or not (cdc.state and cdc.state.is_current)
                ):
                    with suppress(TimeoutError):
                        async with asyncio.timeout(0.05):
                            await cdc.stopped()
        except ConfigError as error:
            said = str(error)
        return said, await everything(engine)


@pytest.mark.slow
@pytest.mark.parametrize(
    "tables",
    [{"user": MASKED}, {"users": CDCConfig(masks={"maill": "***"})}],
)
def test_the_feed_stays_empty_while_the_settings_have_a_wrong_name(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection, tables: dict[str, CDCConfig]
) -> None:
    for _ in range(2):  # a second start is refused as well
        said, feed = asyncio.run(captured(tmp_path, shop, tables))
        assert "did you mean" in said
        assert feed == "[]"
    found = connection.execute("SELECT name FROM sqlite_schema WHERE name LIKE '_aegis%'")
    assert found.fetchall() == []  # the database file is unchanged


@pytest.mark.slow
def test_names_in_sqlite_settings_ignore_case(tmp_path: Path, shop: Path) -> None:
    settings = {"USERS": CDCConfig(masks={"Mail": "***"}, columns=["ID", "MAIL"])}
    said, feed = asyncio.run(captured(tmp_path, shop, settings, until="'id': 2"))
    assert said == ""
    assert "'after': {'id': 1, 'mail': '***'}" in feed


ALTERED = {
    "a column": ("ALTER TABLE users RENAME mail TO contact", {"users": CONTACT}),
    "a table": ("ALTER TABLE users RENAME TO clients", {"clients": MASKED}),
    "a table in the place of another": (
        "CREATE TABLE new (id INTEGER PRIMARY KEY, mail); ALTER TABLE users RENAME TO old;"
        " ALTER TABLE new RENAME TO users; INSERT INTO old VALUES (6, 'F', 'secret@x')",
        {"users": MASKED, "old": MASKED},
    ),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("running", [True, False])
@pytest.mark.parametrize("what", ALTERED)
def test_a_rename_never_ends_a_mask(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection, what: str, running: bool
) -> None:
    sql, afterwards = ALTERED[what]

    def alter() -> None:
        connection.execute("INSERT INTO users VALUES (5, 'Eve', 'secret@x')")
        connection.executescript(sql)

    masked = {"users": MASKED}
    if running:
        first = asyncio.run(captured(tmp_path, shop, masked, alter))
    else:
        asyncio.run(captured(tmp_path, shop, masked, until="'id': 2"))
        alter()
        first = asyncio.run(captured(tmp_path, shop, masked))
    assert "nothing is lost" in first[0]
    again = asyncio.run(captured(tmp_path, shop, masked))
    assert again[0], "a second start with the same settings must be refused as well"
    said, feed = asyncio.run(captured(tmp_path, shop, afterwards, until="'id': 5"))
    assert said == ""
    for found in (first[1], again[1], feed):
        assert "@x" not in found


@pytest.mark.slow
def test_a_dropped_table_with_settings_does_not_stop_the_others(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    def drop() -> None:
        connection.execute("DROP TABLE users")
        connection.execute("INSERT INTO orders VALUES (7, 1, 9.5)")

    settings = {"users": MASKED}
    said, _ = asyncio.run(captured(tmp_path, shop, settings, drop, until="'amount': 9.5"))
    assert said == ""


def test_a_subscription_suggests_the_right_name(
    tmp_path: Path, shop: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A feed also has older rows with older names, so a name that no longer exists may be right."""

    async def work() -> None:
        async with (
            asyncio.timeout(WAIT_MAX_S),
            StreamingEngine.open(tmp_path / "data") as engine,
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
        ):
            for wrong in (CDCConfig(columns=["id", "nmae"]), CDCConfig(masks={"maill": "***"})):
                with pytest.raises(ConfigError, match="did you mean"):
                    await anext(cdc.subscribe("users", wrong))
            asking = CDCConfig(where=lambda change: vars(change)["new_row"]["nmae"] == "Ann")
            with pytest.raises(ConfigError, match=r"'nmae', which .* did you mean 'name'"):
                await anext(cdc.subscribe("users", asking))
            settings = CDCConfig(masks={"E-Mail": "*", "MAIL": "***"}, columns=["Mail"])
            async with cdc.subscribe(["USERS", "ordres"], settings) as changes:
                change = await anext(changes)
            assert isinstance(change, Insert)
            assert change.new_row == {"mail": "***"}
            assert "No table is called 'ordres' now" in caplog.text
            assert "did you mean 'orders'" in caplog.text

    asyncio.run(work())


def test_operations_can_be_given_as_text() -> None:
    wanted = CDCConfig(operations=["insert", Operation.DELETE]).operations
    assert wanted == {Operation.INSERT, Operation.DELETE}
    with pytest.raises(ConfigError, match=r"operations = \['drop'\]; allowed: a list of some of"):
        CDCConfig(operations=["drop"])
