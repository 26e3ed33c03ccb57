"""What `aegis view run` refuses before it connects, and what it adds to errors."""

from __future__ import annotations

import pytest

from aegis_cluster.cdc.source import NEW_FEED_ADVICE
from aegis_cluster.cli.programs.view_files import GivenViews
from aegis_cluster.cli.programs.views import ViewsProgram
from aegis_cluster.errors import ConfigError

SHOP = "postgresql://app@127.0.0.1:1/shop"


def program(tmp_path, source, into):
    file = tmp_path / "views.sql"
    file.write_text("CREATE MATERIALIZED VIEW orders AS SELECT id FROM orders")
    return ViewsProgram(
        GivenViews(file, source, (), "duckdb"),
        into,
        "Daily-views",
        refresh=None,
        view_memory=None,
        skip=(),
    )


@pytest.mark.parametrize(
    ("source", "into"),
    [(SHOP, SHOP.replace("app@", "other@")), ("sqlite:shop.db", "sqlite:./shop.db")],
)
def test_a_view_never_writes_into_a_table_that_it_reads(tmp_path, source, into):
    with pytest.raises(ConfigError, match="into the source's own table orders"):
        program(tmp_path, source, into).load()


@pytest.mark.parametrize(
    "into", [f"{SHOP}_reports", f"{SHOP}?options=-csearch_path%3Dreports", "sqlite:shop"]
)
def test_elsewhere_a_view_may_have_its_tables_name(tmp_path, into):
    (views := program(tmp_path, SHOP, into)).load()
    assert [node.name for node in views._processor.topology.views] == ["orders"]


def test_the_way_to_a_new_feed_is_one_command(tmp_path):
    advice = program(tmp_path, SHOP, "sqlite:report.db")._advice_for(NEW_FEED_ADVICE)
    assert advice.count("`aegis ") == advice.count("`aegis view reset ") == 1


def test_through_a_pooler_it_warns_against_emptying_the_sources_table(tmp_path):
    (views := program(tmp_path, SHOP, SHOP.replace(":1/", ":2/"))).load()
    assert "do not delete" in views._advice_for("Table orders has rows that app has not written")
