"""A connector's file is read into its settings, and every mistake in it is explained."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster.cdc import DebeziumConfig, Operation, PostgresSource, SQLiteSource
from aegis_cluster.cdc.configuration import load_connector
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

GOOD = """
[cdc]
source = "sqlite:shop.db"
name = "shop"
partitions = 2
[cdc.table.users]
columns = ["id"]
masks = { mail = "***" }
operations = ["insert", "delete"]
include_old_values = false
"""


def test_a_connector_file_sets_the_source_the_topic_and_the_tables(tmp_path: Path) -> None:
    file = tmp_path / "shop.toml"
    file.write_text(GOOD)
    found = load_connector(file)
    assert isinstance(found.source, SQLiteSource)
    assert (found.source.name, found.topic.partitions) == ("shop", 2)
    users = found.tables["users"]
    assert users.columns == ["id"]
    assert users.operations == {Operation.INSERT, Operation.DELETE}
    assert not users.include_old_values
    assert found.debezium is None


def test_a_connector_file_configures_debezium(tmp_path: Path) -> None:
    file = tmp_path / "shop.toml"
    file.write_text(GOOD + "[cdc.debezium]\n")
    assert load_connector(file).debezium == DebeziumConfig()
    file.write_text(GOOD + '[cdc.debezium]\nprefix = "s"\nschemas = true\ndecimals = "string"\n')
    wanted = DebeziumConfig(prefix="s", schemas=True, decimals="string")
    assert load_connector(file).debezium == wanted


def test_options_that_error_messages_suggest_can_be_set_in_the_file(tmp_path: Path) -> None:
    file = tmp_path / "shop.toml"
    text = '[cdc]\nsource = "postgresql://ann@x/shop"\non_lost_slot = "snapshot"\n'
    file.write_text(text + 'keeps_max = "2KB"\n')
    source = load_connector(file).source
    assert isinstance(source, PostgresSource)
    assert source.may_start_over
    assert source._keeps_max == 2048
    for other in (text, text.replace("postgresql://ann@x/shop", "sqlite:shop.db")):
        file.write_text(other.replace("snapshot", "go on"))
        with pytest.raises(ConfigError, match=r"`cdc.on_lost_slot` is 'go on'; allowed: \"stop\""):
            load_connector(file)
    file.write_text("\ufeff" + GOOD)  # Notepad writes this byte order mark
    assert load_connector(file).source.name == "shop"


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ('name = "x"', "`cdc.source` is missing"),
        ('source = "oracle://x"', r"allowed: a database"),
        ('source = "postgresql://x/y?ssl=on"', "The address of PostgreSQL cannot be read"),
        ('source = "postgresql://x/y"\nkeeps_max = "1 m3"', 'keeps_max: "1 m3" is not a size'),
        ('source = "sqlite:x"\nkeeps_max = "1GB"', "`cdc.keeps_max` is for PostgreSQL"),
        ('source = "sqlite:x"\nparts = 1', "`cdc.parts` is unknown"),
        ('source = "sqlite:x"\ntables = []', "`cdc.tables` is []; allowed: a list of tables"),
        ('source = "sqlite:x"\n[cdc.table.u]\noperations = []', "`cdc.table.u.operations` is []"),
        ('source = "sqlite:x"\npartitions = 0', "`cdc.partitions` is 0"),
        ('source = "sqlite:x"\ntable.users = 1', r"`cdc.table.users` is 1"),
        ('source = "sqlite:x"\n[cdc.table.u]\nmask = 1', "`cdc.table.u.mask` is unknown"),
        ('source = "sqlite:x"\n[cdc.table.u]\noperations = ["drop"]', "insert, update"),
        ('source = "sqlite:x"\n[cdc.table.u]\nmasks = { a = 1 }', "a string for each column"),
        ('source = "sqlite:x"\n[cdc.table.u]\ncolumns = [1]', "a list of columns"),
        ('source = "sqlite:x"\n[[cdc.mirror]]', "`cdc.mirror.target` is missing"),
        ('source = "sqlite:x"\nmirror.target = "sqlite:x"', "is the source"),
        ('source = "sqlite:x"\nmirror.target = "sqlite:y/../x"', "is the source"),
        ('source = "postgres://a@h/d"\nmirror.target = "postgresql://b@h:5432/d"', "is the source"),
        ('source = "sqlite:x"\nmirror = { target = "sqlite:y", schema = "s" }', "for PostgreSQL"),
        ('source = "sqlite:x"\n[[cdc.outbox]]\n[[cdc.outbox]]', "have one table"),
        ('source = "sqlite:x"\ndebezium = true', "`cdc.debezium` is True; allowed: a table"),
        ('source = "sqlite:x"\n[cdc.debezium]\ntopic = 1', "`cdc.debezium.topic` is unknown"),
        ('source = "sqlite:x"\n[cdc.debezium]\nschemas = 1', "allowed: true or false"),
        ('source = "sqlite:x"\n[cdc.debezium]\ndecimals = "exact"', 'allowed: "precise"'),
    ],
)
def test_mistakes_in_a_connector_file_are_explained(tmp_path: Path, line: str, said: str) -> None:
    file = tmp_path / "shop.toml"
    file.write_text(f"[cdc]\n{line}\n")
    with pytest.raises(ConfigError) as caught:
        load_connector(file)
    assert str(caught.value).startswith(f"{file}: ")
    assert said in str(caught.value)


def test_a_connector_file_has_mirrors_and_outboxes(tmp_path: Path) -> None:
    file = tmp_path / "shop.toml"
    file.write_text(
        '[cdc]\nsource = "sqlite:shop.db"\nexclude = ["tmp_*"]\nskip = ["t:1"]\n'
        '[[cdc.mirror]]\ntarget = "sqlite:copy.db"\ntables = ["users"]\n'
        '[[cdc.mirror]]\ntarget = "postgresql://ann:secret@x/copy?password=secret"\n'
        '[cdc.outbox]\ntopic = "events.{type}"\n'
    )
    config = load_connector(file)
    mirrors = [(mirror.name, mirror.tables) for mirror in config.mirrors]
    assert mirrors == [("sqlite:copy.db", ["users"]), ("x/copy", ["*"])]
    assert [outbox.topic for outbox in config.outboxes] == ["events.{type}"]
    assert config.skip == ["t:1"]


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ('[[cdc.outbox]]\ntable = "outbx"', "no table now; did you mean 'outbox'?"),
        ('[[cdc.mirror]]\ntarget = "sqlite:a"\ntables = ["usres"]', "did you mean 'users'?"),
        ('tables = ["users"]\n[[cdc.outbox]]', "`cdc.outbox` names 'outbox', which `cdc.tables`"),
        ('exclude = ["out*"]\n[[cdc.outbox]]', "leaves out"),
        ('tables = ["OUTBOX"]\n[[cdc.outbox]]\n[[cdc.mirror]]\ntarget = "sqlite:a"', None),
    ],
)
def test_a_mirror_or_outbox_that_would_get_nothing_is_a_warning(tmp_path, settings, warning):
    file = tmp_path / "shop.toml"
    file.write_text(f'[cdc]\nsource = "sqlite:shop.db"\n{settings}')
    tables = [ChangeSource("shop", "", name, "sqlite") for name in ("users", "outbox")]
    said = load_connector(file).unmatched(tables)
    assert said is None if warning is None else warning in said
