"""The database of one run on a MySQL or MariaDB server, as its usual driver reads it."""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from ipaddress import IPv6Address
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from aegis_cluster.cdc import MySQLSource
from chaos.cdc.generated.capture import FEED
from chaos.cdc.generated.mysql.spelling import OTHER, OURS, qualified, quoted
from chaos.cdc.generated.statements import MARKS, Column, Contents, Refused, Table

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from chaos.servers.mysql_server import MySQLServer

SETTINGS: Final = {
    "binlog_row_event_max_size": "512", "log_bin_trust_function_creators": "ON",
    "innodb_doublewrite": "0", "innodb_flush_method": "nosync",
    "loose_innodb_native_foreign_keys": "ON",
}  # fmt: skip
"""Statements are split into many events. MySQL 9.6 leaves cascades to InnoDB, as older ones do."""
_SESSION: Final = (
    "SET sql_mode = '', time_zone = '+00:00', lock_wait_timeout = 20, innodb_lock_wait_timeout = 20"
)
_LOCK_ERRORS: Final = (1205, 1213)
_READERS: Final[dict[str, Callable[[Any], Any]]] = {
    **dict.fromkeys(("tinyint", "smallint", "mediumint", "int", "bigint", "year"), int),
    "float": float, "double": float, "decimal": Decimal, "json": json.loads, "uuid": UUID,
    "inet6": lambda text: str(IPv6Address(text)),
    "bit": int.from_bytes, "date": date.fromisoformat, "datetime": datetime.fromisoformat,
    "timestamp": lambda text: datetime.fromisoformat(text).replace(tzinfo=UTC),
}  # fmt: skip
"""Makes the values that docs/reference/cdc.md promises from the server's texts."""


class MySQL:
    """See `Database`. The connector has a user with the rights that the manual lists."""

    def __init__(self, server: MySQLServer, features: Collection[str]) -> None:
        import pymysql

        self._port, self._error = server.port, pymysql.MySQLError
        self._ignores_case = "lower-case" in features
        self._captured = [OURS, OTHER] if "both-databases" in features else [OURS]
        self._reading, self._writing = (
            pymysql.connect(
                host="127.0.0.1", port=server.port, user="root", autocommit=True, conv={},
                charset="utf8mb4", init_command=_SESSION, ssl_disabled=True,
            )
            for _ in range(2)
        )  # fmt: skip
        self._globals: dict[str, str] = {}
        """The values that server settings had before the run."""
        self._ask("CREATE USER cdc")
        for name in (OTHER, OURS):
            self._ask(f"CREATE DATABASE {name}")
        for name in self._captured:
            self._ask(f"GRANT SELECT, LOCK TABLES ON {name}.* TO cdc")
        self._ask("GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO cdc")
        if "statement-format" in features:  # as the connector's warning asks
            self._ask("GRANT SELECT, TRIGGER, SHOW VIEW ON *.* TO cdc")
        self._writing.select_db(OURS)

    def _ask(self, statement: str) -> list[Any]:
        with self._reading.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())

    def execute(self, statement: str) -> None:
        words = statement.split()
        try:
            # Each run sets `gtid_mode`, which changes only step by step.
            if words[:2] == ["SET", "GLOBAL"] and words[2] not in (*self._globals, "gtid_mode"):
                ((self._globals[words[2]],),) = self._ask(f"SELECT @@GLOBAL.{words[2]}")
            if words[:2] == ["SET", "NAMES"]:  # the driver has to know
                self._writing.set_character_set(words[2])
            else:
                self._writing.query(statement)
        except (self._error, UnicodeEncodeError) as error:
            # No other session writes, so only the connector can hold a lock.
            is_ours = error.args[0] in _LOCK_ERRORS
            raise Refused(error, is_our_fault=is_ours) from error

    def mark(self, number: int) -> None:
        self._ask(f"INSERT INTO {OURS}.{MARKS} VALUES ({number})")

    def tables(self) -> list[Table]:
        ours = f"TABLE_SCHEMA IN ('{OURS}', '{OTHER}') AND TABLE_NAME <> '{MARKS}'"
        columns: dict[tuple[str, str], list[Column]] = {
            (schema, table): []
            for schema, table in self._ask(
                f"SELECT TABLE_SCHEMA, TABLE_NAME FROM information_schema.TABLES WHERE {ours}"
                " AND TABLE_TYPE IN ('BASE TABLE', 'SYSTEM VERSIONED')"
            )
        }
        for schema, table, name, kind, expression in self._ask(
            "SELECT TABLE_SCHEMA, TABLE_NAME, COLUMN_NAME, DATA_TYPE, GENERATION_EXPRESSION"
            f" FROM information_schema.COLUMNS WHERE {ours} ORDER BY ORDINAL_POSITION"
        ):
            columns.get((schema, table), []).append(Column(name, kind, bool(expression)))
        return [
            Table(qualified(schema, table), self._name(schema, table), its_columns)
            for (schema, table), its_columns in sorted(columns.items())
        ]

    def _name(self, database: str, table: str) -> str:
        if database not in self._captured:
            return ""
        return table if self._captured == [OURS] else f"{database}.{table}"

    def contents(self) -> dict[str, Contents]:
        rows = self._ask(
            "SELECT TABLE_SCHEMA, TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA IN"
            f" ('{OURS}', '{OTHER}') AND (TABLE_TYPE = 'SYSTEM VERSIONED' OR ENGINE = 'BLACKHOLE')"
        )
        unfit = {self._name(*row) for row in rows}
        return {
            table.name: self._contents(table)._replace(may_be_skipped=table.name in unfit)
            for table in self.tables()
            if table.name
        }

    def _contents(self, table: Table) -> Contents:
        names = [column.name for column in table.columns]
        rows = [
            {
                column.name: _value(column, text)
                for column, text in zip(table.columns, row, strict=True)
            }
            for row in self._ask(
                f"SELECT {', '.join(map(_selected, table.columns))} FROM {table.sql}"
            )
        ]
        return Contents(names, rows, has_exact_columns=True)

    def blocked(self) -> list[str]:
        """None: nothing is created on the server."""
        return []

    def source(self, on_lost_slot: str) -> MySQLSource:
        database = OURS.title() if self._ignores_case else OURS
        url = f"mysql://cdc@127.0.0.1:{self._port}/{database}"
        return MySQLSource(
            url, databases=self._captured[1:] or None, name=FEED, on_lost_slot=on_lost_slot
        )

    def disconnect_others(self) -> None:
        for number, user, *_ in self._ask("SHOW PROCESSLIST"):
            if user == "cdc":
                with suppress(self._error):  # it has ended meanwhile
                    self._ask(f"KILL {number}")

    def repair(self) -> None:
        while self._globals:
            name, value = self._globals.popitem()
            literal = value if value.isdigit() else f"'{value}'"
            self._ask(f"SET GLOBAL {name} = {literal}")

    def close(self) -> None:
        self._writing.close()
        self.disconnect_others()
        self.repair()
        self._ask("SET foreign_key_checks = 0")
        for name in (OTHER, OURS):
            self._ask(f"DROP DATABASE IF EXISTS {name}")
        self._ask("DROP USER cdc")
        self._reading.close()


def _selected(column: Column) -> str:
    """The driver takes a vector for text."""
    name = quoted(column.name)
    return f"CAST({name} AS BINARY)" if column.type == "vector" else name


def _value(column: Column, text: Any) -> Any:
    if text is None or column.type not in _READERS:
        return text
    try:
        return _READERS[column.type](text)
    except ValueError:  # a date that Python does not have
        return text
