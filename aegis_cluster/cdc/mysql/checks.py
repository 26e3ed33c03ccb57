"""Checks whether a MySQL or MariaDB database can be captured. Nothing here writes."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from aegis_cluster.cdc.checks import CaptureCheck, captured_tables, precondition
from aegis_cluster.cdc.mysql.connection import (
    CATALOG_WAIT_S,
    FORBIDDEN,
    account_of,
    connect,
    drop,
    error_of,
    fetch_rows,
    is_mariadb,
    quoted,
    variables,
)
from aegis_cluster.cdc.mysql.retention import retention_check
from aegis_cluster.cdc.mysql.schema import Schema
from aegis_cluster.cdc.mysql.scope import scope_of
from aegis_cluster.cdc.mysql.services import service_of
from aegis_cluster.cdc.mysql.settings import check_filters, check_replication, server_checks

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.connection import Address
    from aegis_cluster.cdc.mysql.scope import Scope
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.table_choice import TableChoice


def check_database(
    address: Address, name: str, choice: TableChoice, on_tables: Callable[[Tables], None]
) -> Iterator[CaptureCheck]:
    """Yield all results. Raises the driver's errors, `SourceError`, and those of `on_tables`."""
    connection = connect(address)
    try:
        fetch_rows(connection, f"SET SESSION lock_wait_timeout = {CATALOG_WAIT_S}")
        scope = scope_of(connection, address, name, choice)
        first = [*server_checks(connection), *_rights(connection, scope)]
        yield from first
        yield retention_check(connection, service_of(connection))
        yield CaptureCheck("creates", "ok", "nothing", "Nothing is created on the server.")
        yield from _effects(connection)
        # The tables are read together with a position in the log.
        if not any(c.level == "problem" and c.code in ("log_bin", "monitor") for c in first):
            yield from _tables(connection, scope, on_tables)
    finally:
        drop(connection)


def _rights(connection: Any, scope: Scope) -> Iterator[CaptureCheck]:
    user = account_of(connection)
    grants = [grant for (grant,) in fetch_rows(connection, "SHOW GRANTS")]
    # MySQL asks for REPLICATION SLAVE here; MariaDB has another right for it.
    may_replicate = _is_granted(grants, "REPLICATION (SLAVE|REPLICA)", r"\*") or (
        not is_mariadb(connection) and not error_of(connection, "SHOW REPLICAS")
    )
    may_monitor = error_of(connection, "SHOW BINARY LOGS") not in FORBIDDEN
    for code, right, holds in (
        ("replication", "REPLICATION SLAVE", may_replicate),
        ("monitor", "REPLICATION CLIENT", may_monitor),
    ):
        what = f"The user {user} {'has' if holds else 'needs'} the right {right}."
        yield precondition("rights", code, what, f"GRANT {right} ON *.* TO {user}", holds=holds)
    for database in scope.databases:
        spellings = (re.escape(quoted(name)) for name in (database, database.replace("_", r"\_")))
        if not _is_granted(grants, "LOCK TABLES", "|".join([r"\*", "`[^`]*%[^`]*`", *spellings])):
            what = f"The user {user} may not lock the tables of {database}, as some snapshots do."
            do = f"GRANT SELECT, LOCK TABLES ON {quoted(database)}.* TO {user}"
            yield CaptureCheck("rights", "warning", "lock_tables", what, do)


def _is_granted(grants: list[str], right: str, database: str) -> bool:
    pattern = rf"GRANT (.*, )?(ALL PRIVILEGES|{right})(, .*)? ON ({database})\.\* TO "
    return any(re.match(pattern, grant) for grant in grants)


def _effects(connection: Any) -> Iterator[CaptureCheck]:
    settings = variables(connection, "gtid_mode", "sync_binlog", "innodb_flush_log_at_trx_commit")
    yield CaptureCheck("writes", "ok", "blocked", "No statement fails because of the capture.")
    what = (
        "A snapshot briefly blocks the writers of a table without a key, and locks MyISAM and Aria"
        " tables while it reads them. Migrations wait for the chunk that it is reading."
    )
    if settings.pop("gtid_mode", "ON") != "ON":
        what += " Without GTIDs, it briefly blocks writers for each chunk."
    yield CaptureCheck("writes", "note", "locks", what)
    service = service_of(connection)
    for name, value in settings.items():
        if value != "1":
            what = f"With {name} = {value}, the feed may differ from the tables after a crash."
            yield CaptureCheck(
                "server", "note", name, what, service.setting.format(name=name, value=1)
            )


def _tables(
    connection: Any, scope: Scope, on_tables: Callable[[Tables], None]
) -> Iterator[CaptureCheck]:
    if text := check_filters(connection, scope):
        yield CaptureCheck("server", "warning", "filters", text)
    check_replication(connection)
    reported: list[Tables] = []
    schema = Schema(connection, scope, reported.append)
    schema.read_catalog()
    if (catalog := reported[-1].catalog) is not None:
        yield from captured_tables(catalog)
    for text in schema.warnings.values():
        yield CaptureCheck("tables", "warning", "not_captured", text)
    schema.check_names(is_new=False)
    for name in scope.wanted(map(scope.named, scope.choice.named)):
        if name not in schema.tables:
            what = f"There is no table {name!r}, so the first start of a feed is rejected."
            yield CaptureCheck("tables", "problem", "missing", what, "Correct `tables`.")
    on_tables(reported[-1])
