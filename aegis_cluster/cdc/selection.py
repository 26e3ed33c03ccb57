"""Selects the changes that a subscription returns, and their columns."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from aegis_cluster.cdc.events import Delete, Insert, Operation, Update, before_and_after
from aegis_cluster.cdc.names import hint, normalize_case
from aegis_cluster.client.message import Offset
from aegis_cluster.client.plans import OnEdit, checked_on_edit
from aegis_cluster.client.read.subscribe_config import AckMode, SubscribeConfig
from aegis_cluster.client.user_functions import call_sync, is_async, keep_result, result_as_bool
from aegis_cluster.errors import ConfigError
from aegis_cluster.wire.copies import copy_value

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeEvent, ChangeSource
    from aegis_cluster.client.read.subscribe_config import AckWord

    Row = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class CDCConfig:
    """Selects the changes that a subscription returns, and their columns.

    operations: the operations to return, as `Operation`s or strings such as `"insert"`; None: all
        four.
    include_old_values: False: old rows are None, except that a delete has its key.
    columns: the columns to return; None: all.
    masks: for each masked column, a string or a function that replaces its values.
    reveal: for a connector, the columns to publish although it has hidden them, or although they
        are new in a table with masks. `"*"` stands for all new ones.
    where: a function that returns whether to return a change. It sees rows before `columns` and
        `masks` apply.
    snapshot: whether to return the rows of snapshots, which are `Insert`s with `is_snapshot`.
    name: the subscription's name. A named subscription continues where it stopped, and shares the
        feed's partitions with others of the same name. None: it begins at `start` each time.
    ack_mode: with AUTO a change is acknowledged when the next one is requested, with MANUAL when
        `ack()` is called; None: AUTO.
    on_edit: after an edit, a connector reads its table again, and a named subscription is refused,
        since it would get changes twice. With `"rebuild"`, that gets all changes again from
        `start`. With `"refuse"`, a connector does not read a table again for an edited function.
    accept_loss: one edit of a connector's table may empty its mirrors even if no snapshot can bring
        all their rows back, as when `operations` has left out deletes. A refusal names later edits.
    revision: a higher one has the table read again, or the subscription get all changes again.
    keep: the edit after which earlier rows or changes are still right, as a refusal has named it.

    Raises `ConfigError`.
    """

    operations: Iterable[Operation | str] | None = None
    include_old_values: bool = True
    columns: Sequence[str] | None = None
    masks: Mapping[str, Any] = field(default_factory=dict)
    where: Callable[[ChangeEvent], bool] | None = None
    snapshot: bool = True
    name: str | None = None
    start: Offset = Offset.EARLIEST
    ack_mode: AckMode | AckWord | None = None
    on_edit: OnEdit = None
    accept_loss: bool | str = False
    revision: int = 0
    keep: str | None = None
    reveal: Sequence[str] = ()

    def __post_init__(self) -> None:
        reading = SubscribeConfig(
            group_id=self.name or "any", start=self.start, ack_mode=self.ack_mode
        )
        object.__setattr__(self, "start", reading.first)
        object.__setattr__(self, "ack_mode", reading.ack_mode)
        if self.operations is not None:
            try:
                wanted = frozenset(map(Operation, self.operations))
            except TypeError, ValueError:
                wanted = frozenset()
            if not wanted:
                some = "a list of some of Operation.INSERT, UPDATE, DELETE and TRUNCATE"
                raise self._refused("operations", some)
            object.__setattr__(self, "operations", wanted)
        if not isinstance(self.masks, Mapping):
            raise self._refused("masks", "a string or a function for each column's name")
        for column, mask in self.masks.items():
            if not isinstance(mask, str) and not _is_plain(mask):
                raise ConfigError(
                    f"masks[{column!r}] = {mask!r}; allowed: a string, or a function of the value,"
                    " not an async one.",
                    key="masks",
                )
        if self.columns is not None and not _are_names(self.columns):
            raise self._refused("columns", "a list of names, one at least")
        if self.reveal not in ((), []) and not _are_names(self.reveal):
            raise self._refused("reveal", "a list of names")
        if not self.masks.keys().isdisjoint(self.reveal):
            raise self._refused("reveal", "columns without a mask")
        if self.where is not None and not _is_plain(self.where):
            raise self._refused("where", "a function, not an async one")
        object.__setattr__(self, "on_edit", checked_on_edit(self.on_edit))
        if not isinstance(self.accept_loss, bool) and not _is_edit(self.accept_loss):
            raise self._refused("accept_loss", "True, False, or the edit that a refusal has named")
        if self.keep is not None and not _is_edit(self.keep):
            raise self._refused("keep", "the edit that a refusal has named")
        if type(self.revision) is not int or self.revision < 0:
            raise self._refused("revision", "a whole number, 0 or more")
        object.__setattr__(self, "masks", dict(self.masks))
        object.__setattr__(self, "columns", copy_value(self.columns))
        object.__setattr__(self, "reveal", tuple(self.reveal))

    def _refused(self, key: str, allowed: str) -> ConfigError:
        return ConfigError(f"{key} = {getattr(self, key)!r}; allowed: {allowed}.", key=key)

    def seen(self, change: ChangeEvent) -> ChangeEvent | None:
        """Return the change with its selected and masked columns, or None if it is not selected. It
        is for this package."""
        if self.operations is not None and change.operation not in self.operations:
            return None
        if change.is_snapshot and not self.snapshot:
            return None
        if self.where is not None and not self._holds(self.where, change):
            return None
        old, new = before_and_after(change)
        if not self.include_old_values:
            old = change.key if isinstance(change, Delete) else None
        rows: dict[str, Any] = {}
        if isinstance(change, (Update, Delete)):
            rows["old_row"] = None if old is None else self._row(change.source, old)
        if isinstance(change, (Insert, Update)):
            rows["new_row"] = self._row(change.source, new or {})
        return replace(change, **rows)

    @staticmethod
    def _holds(where: Callable[[ChangeEvent], bool], change: ChangeEvent) -> bool:
        """Call `where`. Raises `ConfigError` if it reads a column that the row does not have."""
        try:
            return bool(call_sync(result_as_bool, where, change))
        except KeyError as error:
            there = {name for row in before_and_after(change) for name in row or ()}
            if not isinstance(error.args[0], str) or error.args[0] in there:
                raise
            raise ConfigError(
                f"`where` asks a row of {change.source.full_name} for {error.args[0]!r}, which it"
                f" does not have; {hint(error.args[0], there)}",
                key="where",
            ) from error

    def _row(self, source: ChangeSource, row: Row) -> Row:
        if self.columns is not None:
            there = {normalize_case(source, name): name for name in row}
            wanted = [there.get(normalize_case(source, name)) for name in self.columns]
            row = {name: row[name] for name in wanted if name is not None}
        return self.masked(row, source)

    def masked(self, row: Row, source: ChangeSource | None = None) -> Row:
        """Return the row with the masks applied.

        source: the row's table; SQLite ignores the case of names.

        It is for this package.
        """
        if not self.masks:
            return row
        masks = {normalize_case(source, name): mask for name, mask in self.masks.items()}
        changed = {}
        for name, value in row.items():
            mask = masks.get(normalize_case(source, name))
            if mask is None:
                changed[name] = value
            else:
                changed[name] = mask if isinstance(mask, str) else _masked(mask, value)
        return changed


def text_on_key(column: str, table: str) -> str:
    """Return the refusal of a mask that would give all rows one key."""
    return (
        f"{column!r} is part of the key of {table}, so its mask has to be a function that returns"
        " different strings for different values."
    )


def _masked(mask: Callable[[Any], Any], value: Any) -> Any:
    """A value that the mask leaves alone keeps its identity, and so its digits in a feed."""
    result = call_sync(keep_result, mask, value)
    return value if result is value else copy_value(result)


def _is_plain(value: object) -> bool:
    """Whether this is a synchronous function. A coroutine would always count as true."""
    return callable(value) and not is_async(value)


def _are_names(value: object) -> bool:
    """Whether this is a collection of texts. A single text is a collection of letters."""
    if not isinstance(value, Collection) or isinstance(value, str):
        return False
    return len(value) > 0 and all(isinstance(name, str) for name in value)


def _is_edit(value: object) -> bool:
    return isinstance(value, str) and re.fullmatch("[0-9a-f]{8}", value) is not None
