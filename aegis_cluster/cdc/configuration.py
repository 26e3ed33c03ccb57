"""Reads a connector's settings from a file, for `aegis cdc run CONFIG`.

    [cdc]
    source = "sqlite:shop.db"       # or "postgresql://user@host/shop", "mysql://user@host/shop"
    name = "shop"                   # the change feed's name; default: the database's name
    tables = ["users", "orders"]    # default: all
    exclude = ["tmp_*"]             # tables to leave out
    skip = ["files:3fa9c2d41b"]     # bad changes to go on without; see `CDCEngine(skip=…)`
    databases = ["billing"]         # further databases of a MySQL server
    partitions = 1                  # used when the feed is created
    replication_factor = 3          # used when the feed is created
    on_lost_slot = "stop"           # or "snapshot": see `PostgresSource`, `MySQLSource`
    keeps_max = "50GB"              # how much of its log PostgreSQL may keep; default: no limit
    [cdc.table.users]               # the table's settings; see `CDCEngine(tables=…)`
    columns = ["id", "name"]
    masks = { name = "***" }
    reveal = ["city"]               # columns that were hidden, or are new beside masked ones
    operations = ["insert", "update", "delete", "truncate"]
    include_old_values = true
    [cdc.debezium]                  # also publish Debezium's form; see `DebeziumConfig`
    prefix = "shop"                 # the start of the topics' names; default: the feed's name
    schemas = false
    decimals = "precise"            # or "string", "double"
    tombstones = true
    truncates = false
    [[cdc.mirror]]                  # also apply the feed to a database; there may be several
    target = "sqlite:copy.db"       # or "postgresql://…", with `schema` and `triggers`
    tables = ["users"]              # default: all
    on_error = "stop"               # or "skip", "dead_letter": see `CDCEngine.apply_to`
    [[cdc.outbox]]                  # also publish a table's rows; see `OutboxConfig`
    topic = "events.{aggregatetype}"
    [cdc.verify]                    # also compare feed and mirrors with the tables: `VerifyConfig`
    every = "24h"
    repair = false

Paths are relative to the file. An unknown key or a bad value is an error that names it.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple
from urllib.parse import parse_qsl

from aegis_cluster.cdc.debezium.publisher import DebeziumConfig
from aegis_cluster.cdc.debezium.values import DECIMALS
from aegis_cluster.cdc.events import Operation
from aegis_cluster.cdc.mirror.mirror import PostgresTarget, SQLiteTarget, Target
from aegis_cluster.cdc.mysql.source import MySQLSource
from aegis_cluster.cdc.names import is_table, table_hint
from aegis_cluster.cdc.outbox import OutboxConfig
from aegis_cluster.cdc.postgres.source import PostgresSource
from aegis_cluster.cdc.selection import CDCConfig
from aegis_cluster.cdc.sqlite.source import SQLiteSource
from aegis_cluster.cdc.table_choice import TableChoice
from aegis_cluster.cdc.verify.config import VerifyConfig
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.databases.address import sqlite_path
from aegis_cluster.errors import ConfigError, Misuse

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.source import Source

SQLITE: Final = "sqlite:"
POSTGRES: Final = ("postgresql://", "postgres://")
MYSQL: Final = ("mysql://", "mariadb://")
_SOURCE_OPTIONS: Final = ("tables", "exclude", "name", "on_lost_slot")
_OPERATIONS: Final = {operation.name.lower() for operation in Operation}


def _is(kind: type[Any]) -> Callable[[Any], bool]:
    return lambda value: type(value) is kind


def _one_of(*words: str) -> Callable[[Any], bool]:
    return lambda value: value in words


def _is_count(value: Any) -> bool:
    return type(value) is int and value > 0


def _are_texts(value: Any) -> bool:
    return isinstance(value, list) and value != [] and all(isinstance(item, str) for item in value)


def _are_texts_or_none(value: Any) -> bool:
    return value == [] or _are_texts(value)


def _are_sections(value: Any) -> bool:
    sections = value if isinstance(value, list) else [value]
    return all(isinstance(section, dict) for section in sections)


_Keys = dict[str, tuple["Callable[[Any], bool]", str]]
"""For each key, a check of its value and a description of the allowed values."""
_SWITCH: Final = (_is(bool), "true or false")
_COLUMN: Final = (_is(str), "a column's name, in quotes")
_TABLES: Final = (_are_texts, 'a list of tables or patterns: ["users", "orders_*"]')
_SKIP: Final = (
    _are_texts_or_none,
    'a list of the ids that errors have named: ["files:3fa9c2d41b"]',
)
_KEYS: Final[_Keys] = {
    "source": (
        _is(str),
        'a database: "sqlite:shop.db", "postgresql://user@host/shop" or "mysql://user@host/shop"',
    ),
    "name": (_is(str), "the feed's name, in quotes"),
    "tables": _TABLES,
    "exclude": (_are_texts_or_none, _TABLES[1]),
    "skip": _SKIP,
    "databases": (_are_texts_or_none, 'a list of further databases: ["billing"]'),
    "partitions": (_is_count, "a number, 1 or more"),
    "replication_factor": (_is_count, "a number, 1 or more"),
    "on_lost_slot": (_one_of("stop", "snapshot"), '"stop" or "snapshot"'),
    "keeps_max": (_is(str), 'how much of its log PostgreSQL may keep for the feed, as "50GB"'),
    "table": (_is(dict), "tables of settings: [cdc.table.users]"),
    "debezium": (_is(dict), "a table of settings: [cdc.debezium]"),
    "verify": (_is(dict), "a table of settings: [cdc.verify]"),
    "mirror": (_are_sections, "tables of settings: [[cdc.mirror]]"),
    "outbox": (_are_sections, "tables of settings: [[cdc.outbox]]"),
}
_MIRROR_KEYS: Final[_Keys] = {
    "target": (_is(str), 'a database: "sqlite:copy.db" or "postgresql://user@host/copy"'),
    "tables": _TABLES,
    "schema": (_is(str), "a schema of PostgreSQL, in quotes"),
    "triggers": _SWITCH,
    "accept_loss": _SWITCH,
    "keep_columns": _SWITCH,
    "on_error": (_one_of("stop", "skip", "dead_letter"), '"stop", "skip" or "dead_letter"'),
    "dead_letter": (_is(str), "a topic's name, in quotes"),
    "skip": _SKIP,
}
_OUTBOX_KEYS: Final[_Keys] = {
    "table": (_is(str), "a table's name, in quotes"),
    "topic": (_is(str), 'a topic\'s name, with columns in braces: "events.{aggregatetype}"'),
    "key": _COLUMN,
    "payload": _COLUMN,
    "headers": (_are_texts_or_none, 'a list of columns: ["id", "type"]'),
    "snapshot": _SWITCH,
    # What to do with a row that may have been published already.
    "on_doubt": (_is(str), '"stop", "skip" or "publish"'),
    "dead_letter": (_is(str), "a topic's name, in quotes"),
}
_VERIFY_KEYS: Final[_Keys] = {
    "every": (_is(str), 'a duration: "24h"'),
    "repair": _SWITCH,
    "rows_per_second": (_is_count, "a number, 1 or more"),
    "wait": (_is(str), 'a duration: "10m"'),
}
_TABLE_KEYS: Final[_Keys] = {
    "columns": (_are_texts, 'a list of columns: ["id", "name"]'),
    "masks": (
        lambda value: isinstance(value, dict) and all(type(item) is str for item in value.values()),
        'a string for each column: { email = "***" }',
    ),
    "reveal": (_are_texts_or_none, 'a list of columns: ["email"]'),
    "operations": (
        lambda value: _are_texts(value) and {*value} <= _OPERATIONS,
        "some of: insert, update, delete, truncate",
    ),
    "include_old_values": _SWITCH,
    "on_edit": (_one_of("rebuild", "refuse"), '"rebuild" or "refuse", or leave it out'),
    "accept_loss": (lambda value: type(value) in (bool, str), "true, or what a refusal has named"),
    "keep": (_is(str), "the edit that a refusal has named, in quotes"),
    "revision": (_is_count, "a number, 1 or more"),
}
_DEBEZIUM_KEYS: Final[_Keys] = {
    "prefix": (
        lambda value: type(value) is str and value != "",
        "what the topics' names begin with, in quotes",
    ),
    "schemas": _SWITCH,
    "decimals": (_one_of(*DECIMALS), '"precise", "string" or "double"'),
    "tombstones": _SWITCH,
    "truncates": _SWITCH,
    "skip": _SKIP,
}


class MirrorConfig(NamedTuple):
    """The arguments of `CDCEngine.apply_to`.

    name: the target's, without a password.
    """

    name: str
    target: Target
    tables: Sequence[str]
    skip: Sequence[str]
    on_error: Literal["stop", "skip", "dead_letter"] = "stop"
    dead_letter: str | None = None
    accept_loss: bool = False
    keep_columns: bool = False


class ConnectorConfig(NamedTuple):
    """The settings of a connector: its source, the feed's topic, the tables' filters, the bad
    changes to skip, and what reads the feed in the same process."""

    source: Source
    topic: TopicConfig
    tables: dict[str, CDCConfig]
    debezium: DebeziumConfig | None = None
    skip: Sequence[str] = ()
    mirrors: Sequence[MirrorConfig] = ()
    outboxes: Sequence[OutboxConfig] = ()
    verify: VerifyConfig | None = None
    choice: TableChoice = TableChoice()

    def unmatched(self, tables: Collection[ChangeSource]) -> str | None:
        """Return a warning if mirrors or outboxes name tables of which they will get nothing.

        tables: those of the database.
        """
        named = [("mirror", name) for mirror in self.mirrors for name in mirror.tables]
        named += [("outbox", outbox.table) for outbox in self.outboxes]
        warnings = []
        for section, name in dict.fromkeys(named):
            matching = [table for table in tables if is_table(table, [name])]
            if not matching:
                tip = table_hint(name, (table[1:3] for table in tables))
                warnings.append(f"`cdc.{section}` names {name!r}, which is no table now; {tip}")
            elif not any(map(self.choice.may_have, matching)):
                warnings.append(
                    f"`cdc.{section}` names {name!r}, which `cdc.tables` or `cdc.exclude` leaves"
                    " out."
                )
        return " ".join(warnings) or None


def load_connector(file: Path) -> ConnectorConfig:
    """Read a connector's settings. Raises `ConfigError`, which names the file, the key and the
    allowed values."""
    try:
        values = _values(file)
        topic = TopicConfig(
            partitions=values.get("partitions"), replication_factor=values.get("replication_factor")
        )
        tables = {name: _table(name, given) for name, given in values.get("table", {}).items()}
        debezium = values.get("debezium")
        if debezium is not None:
            debezium = DebeziumConfig(**_checked("cdc.debezium", debezium, _DEBEZIUM_KEYS))
        verify = values.get("verify")
        if verify is not None:
            verify = VerifyConfig(**_checked("cdc.verify", verify, _VERIFY_KEYS))
        return ConnectorConfig(
            _source(file.parent, values),
            topic,
            tables,
            debezium,
            skip=values.get("skip", ()),
            mirrors=[
                _mirror(file.parent, section, values["source"])
                for section in _sections(values, "mirror", _MIRROR_KEYS)
            ],
            outboxes=_outboxes(_sections(values, "outbox", _OUTBOX_KEYS)),
            verify=verify,
            choice=TableChoice.of(values.get("tables"), values.get("exclude", ())),
        )
    except (ConfigError, Misuse) as error:
        raise ConfigError(f"{file}: {error}") from error


def _checked(section: str, settings: Mapping[str, Any], keys: _Keys) -> dict[str, Any]:
    """Return the settings in one section of the file. Raises `ConfigError` for an unknown key or a
    bad value."""
    for key, value in settings.items():
        if key not in keys:
            raise ConfigError(f"`{section}.{key}` is unknown; allowed: {', '.join(keys)}.")
        is_allowed, allowed = keys[key]
        if not is_allowed(value):
            raise ConfigError(f"`{section}.{key}` is {value!r}; allowed: {allowed}.")
    return dict(settings)


def _sections(values: Mapping[str, Any], name: str, keys: _Keys) -> list[dict[str, Any]]:
    """Return the settings in the sections of a name, which may be `[cdc.x]` or `[[cdc.x]]`."""
    sections = values.get(name, [])
    sections = sections if isinstance(sections, list) else [sections]
    return [_checked(f"cdc.{name}", section, keys) for section in sections]


def _mirror(directory: Path, settings: dict[str, Any], source: str) -> MirrorConfig:
    address = settings.get("target", "")
    allowed = _MIRROR_KEYS["target"][1]
    options = {name: settings[name] for name in ("schema", "triggers") if name in settings}
    target: Target
    if address.startswith(POSTGRES):
        target = PostgresTarget(address, **options)
    elif not address.startswith(SQLITE):
        raise ConfigError(f"`cdc.mirror.target` is missing or unknown; allowed: {allowed}.")
    elif options:
        raise ConfigError(
            f"`cdc.mirror.{min(options)}` is for PostgreSQL, and the target is SQLite. Remove it."
        )
    else:
        target = SQLiteTarget(_path(directory, address))
    if "schema" not in options and _database(directory, address) == _database(directory, source):
        raise ConfigError(
            "`cdc.mirror.target` is the source, so its changes would have no end. Name another"
            " database."
        )
    name = address if address.startswith(SQLITE) else address.rpartition("@")[2].partition("?")[0]
    on_error = settings.get("on_error", "stop")
    if "dead_letter" in settings and on_error != "dead_letter":
        raise ConfigError('`cdc.mirror.dead_letter` needs on_error = "dead_letter".')
    tables = settings.get("tables", ["*"])
    skip = settings.get("skip", ())
    switches = {key: settings.get(key, False) for key in ("accept_loss", "keep_columns")}
    dead_letter = settings.get("dead_letter")
    return MirrorConfig(name, target, tables, skip, on_error, dead_letter, **switches)


def _database(directory: Path, address: str) -> object:
    """Return a value that is equal for the usual spellings of one database's address."""
    if address.startswith(SQLITE):
        return os.path.realpath(_path(directory, address))
    rest, _, query = address.partition("://")[2].partition("?")
    server, _, name = rest.rpartition("@")[2].partition("/")
    chosen = {key: value for key, value in parse_qsl(query) if key in ("host", "port", "dbname")}
    # Without a name, the database is that of the user.
    return address.startswith(POSTGRES), server.removesuffix(":5432"), name or rest, chosen


def source_at(address: str, **options: Any) -> Source:
    """Return the source with an address as in `cdc.source`. Raises `ConfigError`, `Misuse`."""
    address = _with_scheme(address)
    if not address.startswith((SQLITE, *POSTGRES, *MYSQL)):
        raise ConfigError(f"The source's address is unknown; allowed: {_KEYS['source'][1]}.")
    return _source(Path(), {"source": address, **options})


def target_at(address: str) -> Target:
    """Return the target with an address as in `cdc.mirror.target`. Raises `ConfigError`."""
    address = _with_scheme(address)
    if not address.startswith((SQLITE, *POSTGRES)):
        raise ConfigError(f"The mirror's address is unknown; allowed: {_MIRROR_KEYS['target'][1]}.")
    return _mirror(Path(), {"target": address}, "").target


def _with_scheme(address: str) -> str:
    is_file = ":" not in address and address.endswith((".db", ".sqlite", ".sqlite3"))
    return SQLITE + address if is_file else address


def _outboxes(sections: Sequence[dict[str, Any]]) -> list[OutboxConfig]:
    outboxes = [OutboxConfig(**section) for section in sections]
    if len({outbox.table for outbox in outboxes}) < len(outboxes):
        raise ConfigError("Two of `cdc.outbox` have one table, and would share its rows; keep one.")
    return outboxes


def _path(directory: Path, address: str) -> Path:
    return directory / Path(sqlite_path(address)).expanduser()


def _table(name: str, settings: Any) -> CDCConfig:
    """Return the filter for one database table."""
    if not isinstance(settings, dict):
        raise ConfigError(f"`cdc.table.{name}` is {settings!r}; allowed: {_KEYS['table'][1]}.")
    return CDCConfig(**_checked(f"cdc.table.{name}", settings, _TABLE_KEYS))


def _values(file: Path) -> dict[str, Any]:
    try:
        content = tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise ConfigError(f"cannot be read: {error.strerror}.") from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"is not a TOML file: {error}.") from error
    other = sorted(set(content) - {"cdc"})
    if other or not isinstance(content.get("cdc"), dict):
        raise ConfigError(f"`{(other or ['cdc'])[0]}`; allowed: one table, [cdc].")
    values = _checked("cdc", content["cdc"], _KEYS)
    if "source" not in values:
        raise ConfigError(f"`cdc.source` is missing; allowed: {_KEYS['source'][1]}.")
    return values


def _source(directory: Path, values: dict[str, Any]) -> Source:
    wanted = values["source"]
    options = {name: values[name] for name in _SOURCE_OPTIONS if name in values}
    if "databases" in values and not wanted.startswith(MYSQL):
        raise ConfigError(
            "`cdc.databases` is for MySQL and MariaDB, and the source is neither. Remove it."
        )
    if wanted.startswith(POSTGRES):
        specific = {
            name: values[name] for name in ("keeps_max", "descendants", "slot") if name in values
        }
        return PostgresSource(wanted, **options, **specific)
    if "keeps_max" in values:
        raise ConfigError(
            "`cdc.keeps_max` is for PostgreSQL, and the source is another database. Remove it."
        )
    if wanted.startswith(MYSQL):
        return MySQLSource(wanted, databases=values.get("databases"), **options)
    if wanted.startswith(SQLITE):
        options.pop("on_lost_slot", None)
        return SQLiteSource(_path(directory, wanted), **options)
    raise ConfigError(f"`cdc.source` is {wanted!r}; allowed: {_KEYS['source'][1]}.")
