"""`/metrics` has the state, the lag and the warnings of connectors."""

from __future__ import annotations

import asyncio

from aegis_cluster import StreamingEngine, TopicConfig
from aegis_cluster.cdc.control_topic import separate, store
from aegis_cluster.http.metrics import connectors
from aegis_cluster.http.metrics.connectors import ConnectorFigures, Connectors, connector_metrics
from aegis_cluster.http.metrics.text import render


def test_a_silent_connector_has_no_lag():
    status = ConnectorFigures("running", last_ms=97_000, sent_ms=100_000)
    lines = render(connector_metrics({"shop": status}, {"shop": 0}, 101)).splitlines()
    assert 'aegis_cdc_lag_seconds{feed="shop"} 3.0' in lines
    assert 'aegis_cdc_connector_state{feed="shop",state="running"} 1.0' in lines
    text = render(connector_metrics({"shop": status}, {"shop": 0}, 200))
    assert 'aegis_cdc_connector_state{feed="shop",state="silent"} 1.0' in text
    assert "lag" not in text


def test_the_newest_status_of_each_feed_becomes_metrics(tmp_path, monkeypatch):
    monkeypatch.setattr(connectors, "READ_S", 25)
    monkeypatch.setattr(connectors, "CONNECTOR_SILENT_S", 1_000)

    async def run():
        async with StreamingEngine.open(tmp_path) as engine:
            for feed in ("shop", "idle"):
                await engine.create_topic(feed, TopicConfig(kind="cdc", retention="unlimited"))
            await store(engine, "skipped", "shop/connector/t:1", {"feed": "shop"})
            await store(engine, "status", "idle", {"role": 5})
            reader = Connectors()
            for count in (1, 2):
                status = {"role": "running", "warnings": count, "lag_bytes": 7}
                await store(engine, "status", "shop", status)
                await engine.cluster.refresh(None, engine.deadline(None))
                assert {
                    f'aegis_cdc_warnings{{feed="shop"}} {count}.0',
                    'aegis_cdc_lag_bytes{feed="shop"} 7.0',
                    'aegis_cdc_skipped{feed="shop"} 1.0',
                    'aegis_cdc_connector_state{feed="idle",state="silent"} 1.0',
                } <= {*render(await reader.metrics(engine.cluster)).splitlines()}
                await separate(engine, "shop")

    asyncio.run(run())
