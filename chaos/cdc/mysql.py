"""A captured MariaDB or MySQL server, with its writers."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any, Final

from chaos.cdc import application
from chaos.cdc.databases import connect, run, writer

if TYPE_CHECKING:
    import random
    from collections.abc import Sequence

    from chaos.cdc.programs import Programs
    from chaos.servers.mysql_server import MySQLServer

SETTINGS: Final = {"binlog_cache_size": "4096"}
"""A small cache, so that large transactions are written to files."""
WRITERS: Final = 3
TABLES: Final = (
    "CREATE TABLE accounts (id INT PRIMARY KEY, x TEXT, n DECIMAL(9, 2))",
    "CREATE TABLE pairs (a VARCHAR(9), b INT, x INT, PRIMARY KEY (b, a))",
    "CREATE TABLE notes (x INT, y TEXT)",
    *application.TABLES,
)
TRIGGERS: Final = (
    "DROP TRIGGER IF EXISTS stamp",
    "CREATE TRIGGER stamp BEFORE UPDATE ON items FOR EACH ROW SET NEW.n = NEW.n + 1",
    "DROP TRIGGER IF EXISTS told",
    "CREATE TRIGGER told AFTER INSERT ON items FOR EACH ROW"
    " INSERT INTO notes VALUES (NEW.id, 'told')",
)


class MySQL:
    """Three processes change the rows of three tables, and a fourth one is an application that
    alters its own tables."""

    once = frozenset[str]()
    triggers = TRIGGERS
    empty = "TRUNCATE"
    hold_s = 3.0

    def __init__(self, server: MySQLServer, copies: Sequence[str], seed: int) -> None:
        self._server = server
        self.source = server.url
        self.neighbour = server.url.replace("/shop", "/neighbour")
        self.copies = copies
        self.writers = [
            *(writer(__name__, self.source, seed + number) for number in range(WRITERS)),
            writer(application.__name__, self.source, seed),
        ]
        rows = ", ".join(f"({number}, 'first', {number})" for number in range(400))
        run(
            self.source,
            *TABLES,
            f"INSERT INTO accounts VALUES {rows}",
            "CREATE DATABASE neighbour",
            "CREATE TABLE neighbour.ticks (n INT)",
            "INSERT INTO neighbour.ticks VALUES (0)",
        )
        for copy in copies:
            if copy.startswith("postgresql:"):
                run(copy, *TABLES, *application.TABLES_OF_COPY)

    def crash(self, programs: Programs, rng: random.Random) -> None:
        """Kill the server and start it again."""
        self._server.kill()
        self._server.start()

    def restart(self, programs: Programs) -> None:
        """Restart the server gracefully."""
        self._server.stop()
        self._server.start()

    def let_go(self, cursor: Any, table: str) -> None:
        """Do nothing: the capture does not depend on columns."""

    def settle(self) -> None:
        """Wait until all running writes have ended."""
        with closing(connect(self.source)) as connection, connection.cursor() as cursor:
            cursor.execute("FLUSH TABLES WITH READ LOCK")


def write(cursor: Any, rng: random.Random) -> None:
    """Run one to five statements in one transaction; one in ten is rolled back."""
    cursor.execute("BEGIN")
    for _ in range(rng.randint(1, 5)):
        key, value = rng.randrange(500), rng.randrange(1_000)
        cursor.execute(
            rng.choice(
                (
                    f"DELETE FROM accounts WHERE id = {key}",
                    f"UPDATE accounts SET n = n + 1 WHERE id = {key}",
                    f"REPLACE INTO accounts VALUES ({key}, 'x{value}', {value}.25)",
                    f"INSERT INTO pairs VALUES ('k{key % 20}', {key % 7}, {value})"
                    " ON DUPLICATE KEY UPDATE x = x + 1",
                    f"UPDATE IGNORE pairs SET b = b + 1 WHERE a = 'k{key % 20}' AND b = {key % 7}",
                    f"INSERT INTO notes VALUES ({key}, 'y{value}')",
                    f"DELETE FROM notes WHERE x = {key}",
                )
            )
        )
    cursor.execute("ROLLBACK" if rng.random() < 0.1 else "COMMIT")
