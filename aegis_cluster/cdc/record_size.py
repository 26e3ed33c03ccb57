"""Encodes changes so that each record fits into its change feed.

The limit is meant for a row, but the record of an update has two rows. If they do not fit together,
the old one is left out. A row without a key is identified by its old values, so its update becomes
a delete and an insert; every source leaves a position free for that.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from aegis_cluster.cdc.bad_changes import BadChange
from aegis_cluster.cdc.envelope import EncodedChange, RowChange
from aegis_cluster.errors import MessageTooLarge
from aegis_cluster.limits import MESSAGE_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import Change

log = logging.getLogger(__name__)


def encode_within_limit(
    changes: Sequence[Change], feed: str, bytes_max: int, now_ms: int
) -> list[EncodedChange | BadChange]:
    """Return the changes in encoded form, and a `BadChange` for each that is unreadable or too
    large."""
    results: list[EncodedChange | BadChange] = []
    for change in changes:
        if change.failure is not None:
            key = change.record_key
            results.append(BadChange(change.source, change.position, key, change.failure))
            continue
        if isinstance(change, RowChange):
            change = change.encoded(feed, now_ms)
        if len(change.value) + len(change.record_key or b"") <= bytes_max:
            results.append(change)
        else:
            results += _smaller(change, feed, bytes_max)
    return results


def _smaller(
    change: EncodedChange, feed: str, bytes_max: int
) -> Sequence[EncodedChange | BadChange]:
    envelope = json.loads(change.value)
    key = change.record_key
    parts = [change]
    if key is not None and envelope["before"] is not None:
        names = json.loads(key)
        old = {name: value for name, value in envelope["before"].items() if name in names}
        parts = [_with(change, envelope | {"before": old if change.op == "d" else None})]
    elif change.op == "u":
        source = envelope["source"] | {"sequence": change.position[1] + 1}
        first = {name: value for name, value in envelope.items() if name != "last"}
        parts = [
            _with(change, first | {"op": "d", "after": None}),
            _with(change, envelope | {"op": "c", "before": None, "source": source}),
        ]
    size = max(len(part.value) for part in parts) + len(key or b"")
    if size > bytes_max:
        return [_too_large(change, envelope, size, feed, bytes_max)]
    log.warning(
        "A change of %s is too large for one record of feed %s, so it %s.",
        change.source.full_name, feed,
        "lacks the old row" if key else "is a delete and an insert",
    )  # fmt: skip
    return parts


def _with(change: EncodedChange, envelope: dict[str, Any]) -> EncodedChange:
    position = (change.position[0], envelope["source"]["sequence"])
    value = msgspec.json.encode(envelope)
    return msgspec.structs.replace(change, op=envelope["op"], position=position, value=value)


def _too_large(
    change: EncodedChange, envelope: dict[str, Any], size: int, feed: str, bytes_max: int
) -> BadChange:
    row = envelope["after"] or envelope["before"] or {}
    largest = max(row, key=lambda name: len(str(row[name])), default="")
    advice = "Leave it out with `columns` in the table's settings"
    if size <= MESSAGE_BYTES_MAX:
        advice += ", or raise the feed's max_message_size"
    reason = (
        f"It has {size} bytes as JSON, and {feed} allows {bytes_max}. Its largest column is"
        f" {largest!r}. {advice}."
    )
    content = msgspec.json.encode(row)
    return BadChange(
        change.source, change.position, change.record_key, reason, content, MessageTooLarge
    )
