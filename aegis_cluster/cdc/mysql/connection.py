"""Connects to MySQL and MariaDB, for queries and for the binary log.

This module also parses addresses, decodes character sets and explains errors.
"""

from __future__ import annotations

import functools
import itertools
import ssl
import struct
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.cdc.mysql.binlog import (
    FORMAT,
    HEARTBEAT,
    HEARTBEAT_2,
    PACKED_TRANSACTION,
    Event,
    unpacked,
)
from aegis_cluster.cdc.mysql.gtids import MySQLGtidSet
from aegis_cluster.cdc.mysql.texts import LENIENT_UTF8, UNICODE
from aegis_cluster.cdc.mysql.tls import OPTIONS as TLS_OPTIONS
from aegis_cluster.cdc.mysql.tls import Tls
from aegis_cluster.errors import ConfigError, SourceError, SourceUnavailable

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.gtids import Gtids

SCHEMES: Final = ("mysql", "mariadb")
FORM: Final = "mysql://user:password@host:3306/database"
OPTIONS: Final = {"unix_socket": str, "connect_timeout": int}
"""Options of PyMySQL that may follow a `?` in the address, beside those for TLS."""
SILENT_S: Final = 25
"""The timeout of a silent server, in seconds. Its log has heartbeats more often."""
HEARTBEAT_NS: Final = 50_000_000
"""An idle server sends a heartbeat after this time, so waiting for an event takes no longer."""
CATALOG_WAIT_S: Final = 20
"""The longest wait for a table that is being altered, while the catalog is read."""
SESSION: Final = (
    "SET SESSION sql_mode = 'ALLOW_INVALID_DATES', time_zone = '+00:00', net_write_timeout = 86400,"
    " wait_timeout = 2147483, lock_wait_timeout = 1, innodb_lock_wait_timeout = 1, autocommit = 1,"
    " completion_type = 0, sql_select_limit = 18446744073709551615, sql_big_selects = 1,"
    " sql_quote_show_create = 1, max_sort_length = 65536, sort_buffer_size = 4194304"
)
"""The settings that a session must not inherit from the server. Keys are sorted only by their first
`max_sort_length` bytes, and one of 3,072 bytes may take many more for that."""
_SESSION_OF_SOME: Final = {
    "max_execution_time": "0", "max_statement_time": "0", "system_versioning_asof": "DEFAULT",
    "show_gipk_in_create_table_and_information_schema": "ON", "idle_transaction_timeout": "0",
    "idle_readonly_transaction_timeout": "0",
}  # fmt: skip
"""Further settings of a session, which only some servers have."""
_DUMP: Final = 0x12
_DUMP_GTID: Final = 0x1E
_BY_GTID: Final = 4
CHECKSUM: Final = 4
"""The length of an event's checksum."""
_LOST_LOG: Final = 1236
_INVALID_TEXT: Final = 1300
_UNKNOWN: Final = frozenset({1045, 1049, 1698, 3118, 4151})
"""The server's error codes for a wrong user or password, an unknown database, and a locked user."""
FORBIDDEN: Final = frozenset({1044, 1142, 1143, 1227})
"""The server's error codes for a missing privilege."""
NO_SUCH_TABLE: Final = frozenset({1049, 1146, 1932})
BUSY: Final = frozenset({1054, 1205, 1213, 1412, 1814})
"""The error codes for an unknown column, a lock timeout, a deadlock, an altered table, and one
whose file is being replaced."""
_CLIENT_ERRORS: Final = range(2000, 3000)


@dataclass(frozen=True, slots=True)
class Address:
    """The address of a database to capture."""

    database: str
    options: Mapping[str, Any] = field(repr=False)
    """The arguments of PyMySQL."""
    others: Sequence[str] | None = None
    """Further databases to capture."""
    tls: Tls = Tls()  # noqa: RUF009 - a tuple

    @classmethod
    def parse(cls, url: str) -> Address:
        """Parse an address. Raises `ConfigError`."""
        try:
            parts = urlsplit(url)
            port = parts.port or 3306
            pairs = parse_qsl(parts.query, keep_blank_values=True)
            given = {name.replace("-", "_"): value for name, value in pairs}
            options = {n: OPTIONS[n](value) for n, value in given.items() if n not in TLS_OPTIONS}
        except KeyError as error:
            raise ConfigError(
                f"The address of MySQL has an option {error}; allowed:"
                f" {', '.join((*OPTIONS, *TLS_OPTIONS))}."
            ) from error
        except ValueError as error:
            raise ConfigError(f"The address of MySQL cannot be read; write {FORM}.") from error
        database = unquote(parts.path.removeprefix("/"))
        if parts.scheme not in SCHEMES or not database or "/" in database:
            raise ConfigError(f"The address of MySQL has to name a database: {FORM}.")
        options |= {
            "host": unquote(parts.hostname or "localhost"), "port": port,
            "user": unquote(parts.username or "root"),
            "password": unquote(parts.password or "").encode(),
        }  # fmt: skip
        return cls(database, options, tls=Tls.of(given))


class LostLog(Exception):
    """The server has deleted a part of its log that the connector still needs."""


def import_driver() -> Any:
    """Return the module of PyMySQL. Raises `SourceError` if it is not installed."""
    try:
        import pymysql
        import pymysql.cursors
    except ImportError as error:
        raise SourceError(f"MySQL needs PyMySQL: {install_command('mysql')}.") from error
    return pymysql


def open_connection(address: Address, **more: Any) -> Any:
    """Open a connection that returns the server's own texts. Raises the driver's errors, and
    `SourceError` for a server that the address does not trust."""
    driver = import_driver()
    options = {"connect_timeout": 10, **address.options, **more}
    kind = driver.connect
    if address.tls.is_required:
        options["ssl"] = address.tls.context()
        kind = _encrypted_connection()
    elif address.tls.mode == "DISABLED":
        options["ssl_disabled"] = True
    try:
        return kind(database=address.database, charset="utf8mb4", conv={}, **options)
    except RuntimeError as error:  # MySQL 8's authentication needs one more library
        raise SourceError(f"{error}: {install_command('mysql')}.") from error
    except driver.OperationalError as error:
        cause = getattr(error, "original_exception", None)
        if isinstance(cause, ssl.SSLCertVerificationError):
            raise SourceError(
                f"The certificate of MySQL at {options['host']} is not trusted:"
                f" {cause.verify_message.rstrip('.')}. Check the server's certificate, and the host"
                " and ssl_ca in the address."
            ) from error
        raise


@functools.cache
def _encrypted_connection() -> Any:
    driver = import_driver()

    class EncryptedConnection(driver.connections.Connection):  # type: ignore[misc, name-defined]
        """PyMySQL before 1.2 logs in without TLS if the server does not offer it."""

        def _request_authentication(self) -> None:
            if not self.server_capabilities & driver.constants.CLIENT.SSL:
                raise SourceError(
                    f"MySQL at {self.host} offers no TLS, which its address asks for. Give the"
                    " server a certificate."
                )
            super()._request_authentication()

    return EncryptedConnection


def connect(address: Address) -> Any:
    """Open a connection. Its queries return the server's own texts, in UTF-8 and UTC."""
    connection = open_connection(
        address, autocommit=None, read_timeout=SILENT_S, write_timeout=SILENT_S
    )
    connection.encoding = LENIENT_UTF8
    fetch_rows(connection, SESSION)
    if known := variables(connection, *_SESSION_OF_SOME):
        more = ", ".join(f"{name} = {_SESSION_OF_SOME[name]}" for name in known)
        fetch_rows(connection, f"SET SESSION {more}")
    fetch_rows(connection, "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    return connection


def drop(connection: Any) -> None:
    """Close a connection without a word to the server, which may not answer."""
    connection._force_close()  # noqa: SLF001


def is_mariadb(connection: Any) -> bool:
    """Whether the server is MariaDB and not MySQL."""
    return "MariaDB" in connection.get_server_info()


def fetch_rows(connection: Any, sql: str) -> list[Any]:
    """Run a query, and return its rows as tuples of texts."""
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall())


def error_of(connection: Any, sql: str) -> int:
    """Run a query, and return the code with which the server refuses it, or 0."""
    try:
        fetch_rows(connection, sql)
    except import_driver().MySQLError as error:
        if not connection.open or error.args[0] in _CLIENT_ERRORS:
            raise
        return int(error.args[0])
    return 0


def variables(connection: Any, *names: str) -> dict[str, str]:
    """Return those of these global variables that the server has."""
    listed = ", ".join(f"'{name}'" for name in names)
    return dict(fetch_rows(connection, f"SHOW GLOBAL VARIABLES WHERE Variable_name IN ({listed})"))


def quoted(name: str) -> str:
    """Quote the name of a table or column for SQL."""
    return "`" + name.replace("`", "``") + "`"


def account_of(connection: Any) -> str:
    """Return the connection's user as GRANT names it."""
    ((account,),) = fetch_rows(connection, "SELECT CURRENT_USER()")
    return "@".join(map(quoted, account.rsplit("@", 1)))


def literal(value: str | bytes) -> str:
    """Return an SQL literal for any text or bytes."""
    if isinstance(value, bytes):
        return f"X'{value.hex()}'"
    return f"_utf8mb4 X'{value.encode('utf-8', 'surrogateescape').hex()}'"


class LogReader:
    """Reads the server's log from a given place, as a replica does.

    gtids: the transactions that were read; they determine the place if `file` is empty.
    """

    def __init__(
        self, connection: Any, file: str, offset: int, server_id: int, gtids: Gtids
    ) -> None:
        self._connection = connection
        for names in ("master", "source"):  # older and newer servers use different names
            fetch_rows(connection, f"SET @{names}_heartbeat_period = {HEARTBEAT_NS}")
            fetch_rows(connection, f"SET @{names}_binlog_checksum = @@GLOBAL.binlog_checksum")
        fetch_rows(connection, "SET @mariadb_slave_capability = 4")
        command = _DUMP
        request = struct.pack("<IHI", offset, 0, server_id) + file.encode()
        if not file and isinstance(gtids, MySQLGtidSet):
            data = gtids.encoded()
            command = _DUMP_GTID
            request = struct.pack("<HIIQI", _BY_GTID, server_id, 0, offset, len(data)) + data
        elif not file:
            fetch_rows(connection, f"SET @slave_connect_state = {literal(str(gtids))}")
            fetch_rows(
                connection, "SET @slave_gtid_strict_mode = 0, @slave_gtid_ignore_duplicates = 0"
            )
        connection._execute_command(command, request)  # noqa: SLF001
        self._is_checked = False
        """Whether the events of this file end with a checksum."""
        self._packed: Iterator[Event] = iter(())
        """The remaining events of a compressed transaction."""

    def next(self) -> Event:
        """Return the next event, which may be a heartbeat. Raises `LostLog`."""
        event = next(self._packed, None) or self._received()
        if event.type != PACKED_TRANSACTION:
            return event
        self._packed = unpacked(event)
        return next(self._packed)

    def push_back(self, event: Event) -> None:
        """Have `next` return an event once more."""
        self._packed = itertools.chain([event], self._packed)

    def _received(self) -> Event:
        try:
            packet = self._connection._read_packet()  # noqa: SLF001
        except import_driver().MySQLError as error:
            if error.args and error.args[0] == _LOST_LOG:
                raise LostLog(str(error.args[-1])) from error
            raise
        data: bytes = packet.get_all_data()
        if packet.is_eof_packet():
            raise SourceUnavailable("The server has ended the connection for its log.")
        return Event.parse(self._checked(data[1:]))

    def _checked(self, data: bytes) -> bytes:
        """Return an event without its checksum, which is CRC-32."""
        event = Event.parse(data)
        end = len(data) - CHECKSUM
        # This event always has a checksum. The byte before it says whether other events have one.
        if event.type == FORMAT:
            self._is_checked = data[end - 1] == 1
            return data
        is_right = zlib.crc32(data[:end]) == int.from_bytes(data[end:], "little")
        if event.end == 0:  # an artificial event, which has a checksum from some servers only
            return data[:end] if is_right else data
        if not self._is_checked or event.type in (HEARTBEAT, HEARTBEAT_2):
            return data
        if not is_right:
            raise SourceUnavailable("An event of the server's log is damaged; reading it again.")
        return data[:end]


class CharacterSets:
    """Decodes texts of the log, which are in the character set of their column.

    Python decodes Unicode as the server does. Other character sets are decoded by the server. If
    each character is one byte, a single query converts all 256 of them; otherwise each text is
    converted.
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._decoders: dict[str, Callable[[bytes], Any]] = {"binary": bytes}
        self._names: dict[int, str] = {}
        tables = ["COLLATIONS"]
        if is_mariadb(connection):  # some of its collations belong to several character sets
            tables.append("COLLATION_CHARACTER_SET_APPLICABILITY")
        for table in tables:
            for number, name in fetch_rows(
                connection, f"SELECT ID, CHARACTER_SET_NAME FROM information_schema.{table}"
            ):
                if number is not None and name is not None:
                    self._names[int(number)] = name

    def decoder(self, collation: int) -> Callable[[bytes], Any]:
        """Return the function that decodes texts of a collation. Raises `SourceError` if it is
        unknown."""
        name = self._names.get(collation)
        if name is None:
            raise SourceError(f"The server's log has a collation {collation} that it has not.")
        if name not in self._decoders:
            self._decoders[name] = self._made(name)
        return self._decoders[name]

    def _made(self, name: str) -> Callable[[bytes], Any]:
        if name in UNICODE:
            return UNICODE[name]
        ((width,),) = fetch_rows(
            self._connection,
            f"SELECT MAXLEN FROM information_schema.CHARACTER_SETS WHERE CHARACTER_SET_NAME ="
            f" {literal(name)}",
        )
        if int(width) > 1:
            return functools.lru_cache(4096)(lambda data: self._converted(name, data)[0])
        characters = self._converted(name, *(bytes([byte]) for byte in range(256)))
        return lambda data: "".join([characters[byte] for byte in data])

    def _converted(self, name: str, *texts: bytes) -> Sequence[str]:
        asked = ", ".join(f"CONVERT(_{name} X'{text.hex()}' USING utf8mb4)" for text in texts)
        try:
            converted: Sequence[str] = fetch_rows(self._connection, f"SELECT {asked}")[0]
        except import_driver().MySQLError as error:
            if error.args[0] != _INVALID_TEXT:
                raise
            raise ValueError(f"a string is not valid in {name}") from None
        return converted


def wrap_error(error: Any) -> SourceError | SourceUnavailable:
    """Convert an error of PyMySQL to one that says what happened and what to do."""
    code, text = (*error.args, "", "")[:2]
    if code in _UNKNOWN:
        return SourceError(f"MySQL refused: {text}. Check the address: {FORM}.")
    if code in FORBIDDEN:
        return SourceError(
            f"MySQL refused: {text}. The user needs SELECT and LOCK TABLES on the database, and"
            " REPLICATION SLAVE and REPLICATION CLIENT (MariaDB: BINLOG MONITOR) on *.*."
            " `aegis cdc check` prints the statements."
        )
    return SourceUnavailable(f"MySQL does not answer: {text or error}")
