"""The base classes of projections, which an application derives from."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, ClassVar, Final

from aegis_cluster.client.user_functions import call_sync, copy_result, keep_result
from aegis_cluster.errors import (
    Misuse,
)
from aegis_cluster.event.postgres_target import PostgresConnection, PostgresTarget
from aegis_cluster.event.state import BYTES_AS_TEXT, packed, unpacked

if TYPE_CHECKING:
    from aegis_cluster.event.model import Event


GET_STATE: Final = "SELECT state FROM {} WHERE key = CAST(? AS TEXT)"
_PUT_STATE: Final = (
    "INSERT INTO {} VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET state = excluded.state"
)


class Projection:
    """Base class of projections, which write events to tables.

    name: identifies the projection's progress in the target.
    streams, event_types: the events to apply, as in `EventStore.subscribe`.
    revision: increase it when `create` or `apply` change, so that the projection is rebuilt.
    """

    name: ClassVar[str] = ""
    streams: ClassVar[str] = "*"
    event_types: ClassVar[Collection[str] | None] = None
    revision: ClassVar[int] = 1

    def create(self, db: Any) -> None:
        """Create the tables of the projection.

        db: the target's connection, for SQLite a `sqlite3.Connection`; for PostgreSQL it has
            `execute`, `executemany` and `cursor`.
        """

    def drop(self, db: Any) -> None:
        """Drop the tables of the projection, if they exist."""
        raise NotImplementedError(f"{type(self).__name__} does not say how to drop its tables.")

    def apply(self, event: Event, db: Any) -> None:
        """Write the results of one event, without a commit."""
        raise NotImplementedError(f"{type(self).__name__} does not say how to apply an event.")


class StateProjection(Projection):
    """Folds events into a state for each key, which `running.state(key)` returns.

    A subclass defines `fold`. States are stored in a table of the target, named after the
    projection: as JSON, or as bytes if they contain values that JSON does not have (keys that are
    not text, tuples, sets, times, exact numbers). A state is rejected if it could not be read back
    equal.
    """

    def key(self, event: Event) -> str | None:
        """The key of the state that an event changes, by default its stream; None: no state."""
        return event.aggregate_id

    def begin(self) -> Any:
        """The state before the first event."""
        return {}

    def fold(self, state: Any, event: Event) -> Any:
        """The state after an event."""
        raise NotImplementedError(f"{type(self).__name__} does not say how to fold an event.")

    @property
    def table(self) -> str:
        """The quoted name of its table, which has the columns key and state."""
        return '"' + f"state of {self.name}".replace('"', '""') + '"'

    def create(self, db: Any) -> None:
        how = "" if isinstance(db, PostgresConnection) else " WITHOUT ROWID"
        db.execute(f"CREATE TABLE {self.table} (key TEXT PRIMARY KEY, state TEXT){how}")

    def _sql(self, text: str, where: object) -> str:
        """A statement with parameters about its table, for a target or its connection."""
        if isinstance(where, PostgresConnection | PostgresTarget):
            return text.replace("?", "%s").format(self.table.replace("%", "%%"))
        return text.format(self.table)

    def drop(self, db: Any) -> None:
        db.execute(f"DROP TABLE IF EXISTS {self.table}")

    def apply(self, event: Event, db: Any) -> None:
        key = call_sync(keep_result, self.key, event)
        if key is None:
            return
        row = db.execute(self._sql(GET_STATE, db), (key,)).fetchone()
        begin = call_sync(copy_result if row is None else keep_result, self.begin)
        state = call_sync(keep_result, self.fold, begin if row is None else unpacked(row[0]), event)
        if state is None and begin is not None:
            raise Misuse(
                f"{type(self).__name__}.fold returned None for {event!r}; return the new state. (If"
                " None is one, let `begin` return None, too.)"
            )
        name = f"The state of {key!r} in {self.name}"
        kept = packed(state, name)
        if isinstance(kept, bytes) and isinstance(db, PostgresConnection):
            kept = BYTES_AS_TEXT + kept.hex()
        db.execute(self._sql(_PUT_STATE, db), (key, kept))
