"""The changes that a subscriber gets, each of one row or of a whole table.

match change:
    case Insert(new_row=row): ...
    case Update(old_row=old, new_row=new): ...
    case Delete(old_row=old): ...
    case Truncate(): ...
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol

if TYPE_CHECKING:
    from datetime import datetime


class Operation(Enum):
    """The kind of a change. The values are Debezium's letters. Rows of a snapshot are INSERTs."""

    INSERT = "c"
    UPDATE = "u"
    DELETE = "d"
    TRUNCATE = "t"

    @classmethod
    def _missing_(cls, value: object) -> Operation | None:
        """Accept names in any case, as in `Operation("insert")`."""
        return cls.__members__.get(value.upper()) if isinstance(value, str) else None


class ChangeSource(NamedTuple):
    """The table that a change comes from.

    schema: empty if the database has no schemas.
    """

    database: str
    schema: str
    table: str
    connector: str = ""
    """`"sqlite"`, `"postgresql"` or `"mysql"`."""

    @property
    def full_name(self) -> str:
        """The table's name with its schema: `public.users`; without one: `users`. It is for this
        package."""
        return f"{self.schema}.{self.table}" if self.schema else self.table


class Position(NamedTuple):
    """The position of a change in its source. Later changes have higher positions.

    lsn: PostgreSQL: the commit's LSN; SQLite: the change's number; MySQL: the log file's number,
        and the transaction's offset in the file.
    sequence: the place within the transaction.
    """

    lsn: int
    sequence: int


class _Acknowledging(Protocol):
    async def ack(self) -> None: ...


@dataclass(frozen=True, kw_only=True)
class ChangeEvent:
    """A change of a row or of a whole table. Rows are mappings from column names to values.

    key: the row's key, by column; None: the change concerns a whole table, or the row has no key.
    timestamp: the time of the commit or, in a snapshot, of the read.
    transaction_id: the source's transaction id; None: it has none.
    is_snapshot: whether the row was read by a snapshot.
    """

    operation: ClassVar[Operation]

    source: ChangeSource
    position: Position
    timestamp: datetime
    key: Mapping[str, Any] | None = None
    transaction_id: str | None = None
    is_snapshot: bool = False
    is_last: bool = False
    """Whether this is the last change of its transaction, or the last row of a snapshot's chunk."""
    partition: int = 0
    """The partition of the feed that contains the change at `offset`."""
    offset: int = 0
    message: _Acknowledging | None = field(default=None, repr=False, compare=False)

    async def ack(self) -> None:
        """Acknowledge the change, so that a named subscription does not return it again."""
        if self.message is not None:
            await self.message.ack()


@dataclass(frozen=True, kw_only=True)
class Insert(ChangeEvent):
    """A new row, or one that a snapshot read."""

    operation: ClassVar[Operation] = Operation.INSERT
    new_row: Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class Update(ChangeEvent):
    """A changed row.

    old_row: the row before the change; None: the source does not provide it, or it is not selected.
    """

    operation: ClassVar[Operation] = Operation.UPDATE
    new_row: Mapping[str, Any]
    old_row: Mapping[str, Any] | None = None


@dataclass(frozen=True, kw_only=True)
class Delete(ChangeEvent):
    """A deleted row.

    old_row: the columns that the source provides, at least the key.
    """

    operation: ClassVar[Operation] = Operation.DELETE
    old_row: Mapping[str, Any] | None = None


def before_and_after(
    change: ChangeEvent,
) -> tuple[Mapping[str, Any] | None, Mapping[str, Any] | None]:
    """Return the row before and after a change."""
    before = change.old_row if isinstance(change, (Update, Delete)) else None
    return before, change.new_row if isinstance(change, (Insert, Update)) else None


@dataclass(frozen=True, kw_only=True)
class Truncate(ChangeEvent):
    """All rows of the table were deleted. Each partition of the feed has this change."""

    operation: ClassVar[Operation] = Operation.TRUNCATE
