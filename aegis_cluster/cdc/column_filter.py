"""Filters and masks changes between source and feed, so that no reader sees the original values.

The settings are those of a subscription (`CDCConfig`). A change of a table with settings is
decoded, filtered and encoded again. Changes of other tables pass unchanged. Positions stay the
same, so the change feed's order and completeness do not depend on this.

A change `is_broadcast` if it concerns a whole table, as a truncate does. Shadow copies that
migration tools make of masked tables are left out.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from aegis_cluster.cdc.envelope import RowChange, event_from, unreadable
from aegis_cluster.cdc.events import before_and_after
from aegis_cluster.cdc.names import is_table, normalize_case
from aegis_cluster.cdc.selection import CDCConfig
from aegis_cluster.cdc.table_settings import TableSettings
from aegis_cluster.cdc.values import JsonText
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    _Row = Mapping[str, Any] | None

    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.events import ChangeEvent
    from aegis_cluster.cdc.source import SourceBatch


class ColumnFilter:
    """Applies the settings of tables to their changes.

    tables: settings by name or pattern, with or without the schema; the first match counts.
    """

    def __init__(self, feed: str, tables: Mapping[str, CDCConfig]) -> None:
        self.settings = TableSettings(tables)
        self.emptied: Sequence[str] = ()
        """The tables whose truncates pass whatever their edited settings say."""
        self._feed = feed

    def apply(self, batch: SourceBatch) -> SourceBatch:
        """Return the batch with its changes filtered and masked. Its position and resume state stay
        the same."""
        if self.settings.is_idle or not batch.changes:
            return batch
        tracked: list[Change] = []
        for change in batch.changes:
            kept = self._kept(change) if self.settings.may_filter(change.source) else change
            if kept is not None:
                tracked.append(kept)
            elif change.is_last and tracked:
                tracked[-1] = tracked[-1].as_last()  # the transaction keeps a last change
        return replace(batch, changes=tracked)

    def _kept(self, change: Change) -> Change | None:
        if change.is_broadcast and is_table(change.source, self.emptied):
            return change
        if self.settings.is_copy(change.source):
            return change if change.is_broadcast else None
        settings = self.settings.of(change.source) or CDCConfig()
        if change.failure is not None:  # its error shows the key
            known = change.key if isinstance(change, RowChange) else None
            masked = settings.masked(known or json.loads(change.record_key or "{}"), change.source)
            return unreadable(change.source, change.position, change.ts_ms, change.failure, masked)
        envelope = json.loads(change.record_value(self._feed, 0))
        event = event_from(envelope, change.record_key)
        seen = settings.seen(event)
        if seen is None:
            return None
        key = self._key(event, settings)
        names = {name for row in before_and_after(event) for name in row or ()}
        # Former columns, whose values may be hidden today under another name.
        outdated = self.settings.outdated(change.source, names, key or ())
        if outdated & (key or {}).keys() or (outdated and outdated == names):
            return None  # a table whose key was renamed is emptied and read again
        kept_out = self.settings.kept_out(change.source, names)
        if not settings.columns and (in_key := [name for name in kept_out if name in (key or ())]):
            raise SourceError(
                f"{in_key[0]!r} is part of the key of {change.source.full_name}, but the feed keeps"
                " it out. Give it a function as its mask, or name it in `reveal`."
            )
        outdated.update(kept_out)
        before, after = (_without(row, outdated) for row in before_and_after(seen))
        # `types` tags the values that JSON cannot hold; `declared` has the SQL types.
        tags = (half.values() for half in (envelope.get("types") or {}).values())
        if any("json" in half for half in tags):
            as_text = event_from(envelope, change.record_key, json_as_text=True)
            rows = zip(
                (before, after), before_and_after(event), before_and_after(as_text), strict=True
            )
            before, after = (_with_documents(*row) for row in rows)
        declared = envelope.get("declared")
        if declared is not None:
            left = {*(before or ()), *(after or ()), *(key or ())}
            declared = {name: kind for name, kind in declared.items() if name in left}
        return RowChange(
            change.source, change.op, change.position, change.ts_ms,
            key if key is not None or change.is_broadcast else {}, before, after,
            event.transaction_id, event.is_last, declared=declared,
        )  # fmt: skip

    @staticmethod
    def _key(event: ChangeEvent, settings: CDCConfig) -> _Row:
        """Return the key, masked like the row, since every reader sees it."""
        masks = {normalize_case(event.source, name): mask for name, mask in settings.masks.items()}
        for name in event.key or ():
            if isinstance(masks.get(normalize_case(event.source, name)), str):
                raise SourceError(
                    f"{name!r} is part of the key of {event.source.full_name}, so masks[{name!r}]"
                    " has to be a function that returns different strings for different values."
                )
        return None if event.key is None else settings.masked(event.key, event.source)


def _without(row: _Row, columns: Collection[str]) -> _Row:
    if row is None or not columns:
        return row
    return {name: value for name, value in row.items() if name not in columns}


def _with_documents(seen: _Row, read: _Row, text: _Row) -> _Row:
    """Keep documents in the database's own text, except where a mask replaced them."""
    if seen is None or read is None or text is None:
        return seen
    documented = {}
    for name, value in seen.items():
        if value is read.get(name):
            documented[name] = text.get(name)
        elif isinstance(value, (dict, list)) and isinstance(text.get(name), JsonText):
            documented[name] = JsonText(json.dumps(value, ensure_ascii=False, default=str))
        else:
            documented[name] = value
    return documented
