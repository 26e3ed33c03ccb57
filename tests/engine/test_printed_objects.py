"""What a newcomer reads when objects are printed, or given to the wrong call."""

from __future__ import annotations

import pickle

import pytest

from aegis_cluster import StreamingEngine, sync
from aegis_cluster.basics.text.user_traceback import user_code_location
from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.event import EventStore
from aegis_cluster.stream import StreamProcessor
from aegis_cluster.stream.common import pool


def test_an_engine_shows_where_it_is_and_takes_a_list_of_addresses():
    engine = StreamingEngine.connect(["tcp://127.0.0.1:7101", "127.0.0.1:7201"])
    assert (
        repr(engine) == "<StreamingEngine at tcp://127.0.0.1:7101,tcp://127.0.0.1:7201, not open>"
    )
    for wrong in ([], [7101], ["nonsense"]):
        with pytest.raises(ConfigError, match="does not name nodes by host and port"):
            StreamingEngine.connect(wrong)


def test_objects_show_what_they_stand_for(tmp_path):
    with sync.StreamingEngine.open(tmp_path, durability="memory") as engine:
        assert repr(engine) == f"<blocking StreamingEngine in {tmp_path}, open>"
        for printed in (
            engine.channel("orders"),
            engine.subscribe("orders"),
            engine.group("orders"),
            engine.persistent_subscription("orders", "billing"),
            sync.EventStore(engine, "orders"),
            sync.StreamProcessor(engine, "orders"),
        ):
            assert repr(printed).endswith(" orders>")
        with pytest.raises(Misuse, match=r"auto_offset_reset is not an option here\. Possible: "):
            engine.subscribe("orders", auto_offset_reset="earliest")


@pytest.mark.parametrize("kind", [StreamProcessor, EventStore])
def test_a_blocking_engine_is_answered_with_the_class_that_takes_it(kind):
    with pytest.raises(Misuse, match=rf"Import {kind.__name__} from aegis_cluster\.sync"):
        kind(sync.StreamingEngine.connect("127.0.0.1:7101"), "orders")


def test_an_error_in_a_pool_keeps_the_line_of_the_users_function():
    with pytest.raises(KeyError) as raised:
        {}["prise"]
    line = raised.tb.tb_lineno
    arrived = pickle.loads(pickle.dumps(pool._sendable(raised.value)))
    assert f"test_printed_objects.py, line {line}, in test_an_error" in user_code_location(arrived)
