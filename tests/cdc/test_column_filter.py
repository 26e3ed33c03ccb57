"""The settings of a table decide what the feed gets of its changes."""

from __future__ import annotations

import json
from typing import Any

import pytest

from aegis_cluster.cdc import CDCConfig, ChangeSource, Insert, SourceError
from aegis_cluster.cdc.column_filter import ColumnFilter
from aegis_cluster.cdc.envelope import RowChange, event_from
from aegis_cluster.cdc.source import SourceBatch
from aegis_cluster.cdc.values import JsonText

SOURCE = ChangeSource("shop", "public", "users", "postgresql")


def kept(row: dict[str, Any], settings: CDCConfig) -> tuple[dict[str, Any], Any]:
    """Return a new row as it is in the feed, and as its reader gets it."""
    change = RowChange(SOURCE, "c", (1, 0), 0, {"id": row["id"]}, None, row)
    (found,) = ColumnFilter("shop", {"users": settings}).apply(SourceBatch([change])).changes
    envelope = json.loads(found.record_value("shop", 0))
    event = event_from(envelope, found.record_key)
    assert isinstance(event, Insert)
    return envelope["after"], event.new_row


def test_json_documents_reach_the_reader_as_documents() -> None:
    text = '{"a": [1, {"b": 1.00000000000000000001}]}'
    row = {"id": 1, "doc": JsonText(text), "docs": [JsonText('{"x": 1}'), None], "mail": "x@y"}
    written, read = kept(row, CDCConfig(masks={"mail": "***"}))
    assert written["doc"] == text
    assert read == {"id": 1, "doc": json.loads(text), "docs": [{"x": 1}, None], "mail": "***"}


def test_a_mask_may_change_a_document() -> None:
    row = {"id": 1, "doc": JsonText('{"a": 1, "secret": 2}')}
    masks = {"doc": lambda doc: [doc["a"], {"secret": None}]}
    assert kept(row, CDCConfig(masks=masks))[1] == {"id": 1, "doc": [1, {"secret": None}]}


def test_a_masked_column_is_masked_in_the_key_too() -> None:
    """Otherwise the key would reveal the value."""
    change = RowChange(SOURCE, "c", (1, 0), 0, {"mail": "a@x"}, None, {"mail": "a@x", "id": 1})

    def tracked(**settings: Any) -> bytes | None:
        tracker = ColumnFilter("shop", {"users": CDCConfig(**settings)})
        (found,) = tracker.apply(SourceBatch([change])).changes
        assert b"a@x" not in found.record_value("shop", 0)
        return found.record_key

    assert tracked(masks={"mail": str.upper}) == b'{"mail":"A@X"}'
    assert tracked(masks={"mail": str.upper}, columns=["id"]) == b'{"mail":"A@X"}'
    with pytest.raises(SourceError, match="different strings for different values"):
        tracked(masks={"mail": "***"})
