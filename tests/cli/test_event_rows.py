"""Event files are read as `aegis event load --json` prints them and as people write them."""

from __future__ import annotations

import gzip
import json
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.event_rows import events_of, row_of
from aegis_cluster.event import ERASED, Event

if TYPE_CHECKING:
    from pathlib import Path

ID = "6ba7b810-9dad-11d1-80b4-00c04fd430c8"


def loaded(*data: Any) -> list[Event]:
    """Return events as they are loaded from a stream."""
    events = [Event("Done", payload, {"by": "José"}) for payload in data]
    for version, event in enumerate(events):
        event.aggregate_id, event.version, event.partition, event.offset = "a", version, 0, version
    return events


def content(event: Event) -> tuple[Any, ...]:
    return event.event_type, event.data, event.metadata, event.event_id


@pytest.mark.parametrize("name", ["events.json", "events.jsonl.gz", "events"])
def test_loaded_events_can_be_appended_again(tmp_path: Path, name: str) -> None:
    events = loaded({"a": [1, None]}, b"\x00\xff", {"base64": "AP8="}, {"erased": True}, "text")
    file, text = (
        tmp_path / name,
        json.dumps([row_of(event) for event in events], ensure_ascii=False),
    )
    written = text.encode("utf-8-sig")
    file.write_bytes(gzip.compress(written) if name.endswith(".gz") else written)
    assert list(map(content, events_of(str(file)))) == list(map(content, events))


@pytest.mark.parametrize(
    "text",
    [
        '{"event_type": "Paid", "data": {"n": 1}}\n\n{"type": "Paid", "data": {"n": 2}}\n',
        '\ufeff{"type": "Paid", "data": {"n": 1}}\r\n{"type": "Paid", "data": {"n": 2}}',
        '[\n {"type": "Paid",\n  "data": {"n": 1}},\n {"type": "Paid", "data": {"n": 2}}\n]\n',
    ],
)
def test_events_may_be_written_in_any_usual_json_layout(tmp_path: Path, text: str) -> None:
    file = tmp_path / "events.txt"
    file.write_text(text, encoding="utf-8", newline="")
    assert [(event.event_type, event.data) for event in events_of(str(file))] == [
        ("Paid", {"n": 1}),
        ("Paid", {"n": 2}),
    ]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"type": "A"}\n{"data": 1}', "line 2: is not an event: write an object with event_type"),
        ('{"type": "A", "dta": 1}', "line 1: is not an event"),
        ('{"type": "A", "event_id": "7"}', "line 1: Invalid event id '7'. Give a UUID"),
        ('{"type": "A", "data": 1, "data_as": "base64"}', "line 1: has no {"),
        (json.dumps([row_of(*loaded(ERASED))]), "value 1: has data that was erased"),
        ('{"type": "A"', "is not JSON"),
        ('{"type": "Gr\udcf6sse"}', "line 1: is not utf-8"),
    ],
)
def test_a_row_that_is_not_an_event_is_refused_with_its_position(
    tmp_path: Path, text: str, said: str
) -> None:
    file = tmp_path / "events.jsonl"
    file.write_bytes(text.encode("utf-8", "surrogateescape"))
    with pytest.raises(CommandFailed) as caught:
        events_of(str(file))
    assert f"{file}: " in caught.value.message
    assert said.lower() in caught.value.message.lower()
