"""Edits of SQL views do what their plan says."""

from __future__ import annotations

import pytest

from aegis_cluster.stream import StreamProcessor
from aegis_cluster.stream.deployments import table_losses
from tests.edits.rollouts import check_options, options_of, seeds
from tests.edits.streams import STEP, check_seed
from tests.planted import assert_found, fails, replacing

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]

QUERY = "SELECT customer, count(*) AS n, {} FROM {{}} {} GROUP BY 1"
CHOICES = {
    "StreamProcessor.sql.query": [
        QUERY.format("sum(total) AS total", ""),
        QUERY.format("sum(total * 100) AS total", ""),
        QUERY.format("sum(total) AS total", "WHERE total > 2"),
        QUERY.format("sum(total) AS total, max(tip) AS tip", ""),
    ],
    "StreamProcessor.sql.name": [STEP, "other"],
    "StreamProcessor.sql.key": [None, "customer"],
    "StreamProcessor.sql.types": ["BIGINT", "DOUBLE"],
    "StreamProcessor.sql.dialect": [None, "duckdb"],
}


def build(app, topic, version):
    types = {"customer": "VARCHAR", "tip": "BIGINT", "total": version["StreamProcessor.sql.types"]}
    return app.sql(
        version["StreamProcessor.sql.query"].format(f'"{topic}"'),
        types=types,
        **{name: version[f"StreamProcessor.sql.{name}"] for name in ("name", "key", "dialect")},
    )


@seeds(4)
def test_an_edit_does_what_its_plan_says(tmp_path, seed):
    check_seed(tmp_path, seed, CHOICES, build)


def test_every_option_is_drawn_or_has_no_effect_on_state():
    without_effect = {
        "StreamProcessor.sql.feed": "It completes the names in the query, whose edit is drawn.",
        "StreamProcessor.sql.refresh": "It only says how often the clock is read.",
        "StreamProcessor.sql.min_interval": "It only says how often the source is asked.",
        "StreamProcessor.sql.replica": "It has the same rows as the source.",
        "StreamProcessor.sql.source": "It is asked about the query; the rows come from the feed.",
        "StreamProcessor.sql.store": "Its edits are in tests/event/test_readers.py.",
    }
    check_options(options_of(StreamProcessor.sql), drawn=CHOICES, without_effect=without_effect)


@pytest.mark.mistakes
def test_a_loss_that_is_not_noticed_is_found(tmp_path_factory):
    def run(seed):
        check_seed(
            tmp_path_factory.mktemp("run"),
            seed,
            CHOICES,
            build,
            resets_after_expiry=True,
            edits="StreamProcessor.sql.query",
        )

    assert_found(
        replacing(table_losses, "incomplete_sinks", lambda *_: {}), fails(run), seeds=range(3)
    )
