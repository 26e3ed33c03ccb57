"""An edited function of a live table has it rebuilt, but not in turns."""

from __future__ import annotations

import pytest

from aegis_cluster import sync
from aegis_cluster.errors import TopologyChanged


def test_each_choice(tmp_path):
    def results(function, on_edit):
        app = sync.StreamProcessor(engine, "app", on_edit=on_edit)
        app.table("prices").map(function).sink("out")
        with app.start() as running:
            running.finish()
        return [message.payload for message in engine.history("out", 9)]

    with sync.StreamingEngine.open(tmp_path) as engine:
        engine.create_topic("prices")
        engine.create_topic("out")
        engine.publish("prices", 10, key="tea")
        assert results(lambda price: price * 2, "refuse") == [20]
        with pytest.raises(TopologyChanged, match="revision=1"):
            results(lambda price: price * 3, "refuse")
        assert sorted(results(lambda price: price * 3, None)) == [20, 30]
        assert sorted(results(lambda price: price * 3, "refuse")) == [20, 30]
        for on_edit in (None, "rebuild"):
            with pytest.raises(TopologyChanged, match="has replaced this version"):
                results(lambda price: price * 2, on_edit)
