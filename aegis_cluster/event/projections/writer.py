"""Writes a projection's results and position to its target database, in one transaction.

All calls block. `ProjectionRunner` reads the events, and decides when to call.

The built-in targets, SQLite and PostgreSQL (`BuiltinTarget`), also keep metadata rows (*notes*).
The note "decoding" records the code, upcasters and keys with which events were applied. Another
target stores it as the position of a projection with the note's name.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.client.user_functions import call_sync, discard_result
from aegis_cluster.databases.errors import (
    ErrorCategory,
    classify,
    is_driver_error,
    is_unavailable,
)
from aegis_cluster.errors import (
    Misuse,
    SourceUnavailable,
    SubjectKeyMissing,
)
from aegis_cluster.event.model import copy_event
from aegis_cluster.event.postgres_target import PostgresTarget
from aegis_cluster.event.projections import dead_letters, skips
from aegis_cluster.event.projections.base import StateProjection
from aegis_cluster.event.projections.dead_letters import Failed
from aegis_cluster.event.projections.decoding import Decoding, types_in
from aegis_cluster.event.projections.target_calls import is_configuration_error
from aegis_cluster.event.target import ENDS_TRANSACTION_MESSAGE, BuiltinTarget, Target, note_name

if TYPE_CHECKING:
    from aegis_cluster.event.model import Event
    from aegis_cluster.event.projections.base import (
        Projection,
    )
    from aegis_cluster.event.projections.edits import EditRules
    from aegis_cluster.event.store import EventStore


log = logging.getLogger(__name__)


class TargetWentBack(Exception):
    """The target has lost the commit with which this revision began."""


class RepeatTransaction(Exception):
    """An event has failed and is to be skipped, so its transaction is repeated."""


class ProjectionWriter:
    """Applies events to the tables of one projection. For the options, see `ProjectionRunner`."""

    def __init__(
        self,
        store: EventStore,
        projection: Projection,
        target: Target,
        *,
        on_error: str,
        rules: EditRules,
    ) -> None:
        self.projection = projection
        self._target = target
        self._builtin = target if isinstance(target, BuiltinTarget) else None
        self._store = store
        self.decoding = Decoding.of(store, projection)
        self._on_error = on_error
        self.rules = rules
        self.skips: Collection[str] = ()
        """The events that `aegis event skip` has named, as far as they were read."""
        self.stopped_at = ""
        """The event at which `apply` has just stopped the projection."""
        self.failed: dict[tuple[str, int], Failed] = {}
        """The events to skip in the next transaction, by stream and version."""
        self.has_failed = False
        self.checkpoint = Checkpoint()
        self.unsent = dead_letters.UnsentLetters(target, projection.name)
        self.applied = 0
        self.skipped = 0

    def apply(self, events: list[Event], begin: Checkpoint, end: Checkpoint) -> bool:
        """Apply events in one transaction, without an await, so that it locks the file only for a
        short time.

        Returns False, and does nothing, if the projection is not at `begin`. Raises `Misuse` if
        another revision has rebuilt it.
        """
        try:
            is_next = self._commit(events, begin, end)
        except Exception as error:
            is_row = is_driver_error(error) and classify(error) is ErrorCategory.ROW
            if not is_row or hasattr(error, "__notes__"):  # `_fail` has named its event
                raise
            if (breaker := self._constraint_breaker(events, begin)) is not None:
                self._fail(breaker, error)
                raise RepeatTransaction from None
            if self.is_at(begin):
                raise
            return False
        if is_next:
            self.checkpoint = end
            self.applied += len(events)
        return is_next

    def _constraint_breaker(self, events: list[Event], begin: Checkpoint) -> Event | None:
        """Return the event from which on a deferred constraint stays broken."""
        if not isinstance(self._target, PostgresTarget):
            return None
        breaker: Event | None = None
        with suppress(RepeatTransaction), self._target.transaction() as db:
            if self.is_at(begin):
                for event in events:
                    self._apply_alone(event, db)
                    if not self._target.breaks_constraint():
                        breaker = None
                    elif breaker is None:
                        breaker = event
            raise RepeatTransaction  # which undoes them
        return breaker

    def _commit(self, events: list[Event], begin: Checkpoint, end: Checkpoint) -> bool:
        projection = self.projection
        target = self._target
        with target.transaction() as db:
            if not self.is_at(begin):
                return False
            self._note_decoding(events)
            for event in events:
                if self.failed:
                    self._apply_alone(event, db)
                    continue
                try:
                    self._apply_one(event, db)
                except Exception as error:  # noqa: BLE001 - whatever `apply` raises
                    self._fail(event, error)
                    raise RepeatTransaction from None
            if self.failed and self._on_error == "dead_letter":
                self.unsent.add(self.failed.values())
            target.note_progress(projection.name, projection.revision, str(end))
        return True

    def _apply_one(self, event: Event, db: Any) -> None:
        """`apply` gets a copy, because a transaction that fails is repeated with its events."""
        call_sync(discard_result, self.projection.apply, copy_event(event), db)

    def drop(self, db: Any) -> None:
        call_sync(discard_result, self.projection.drop, db)

    def _apply_alone(self, event: Event, db: Any) -> None:
        """Apply an event so that its failure undoes no other, if the target has savepoints."""
        if (event.aggregate_id, event.version) not in self.failed:
            try:
                with db if self._builtin else nullcontext():
                    self._apply_one(event, db)
            except Exception as error:  # noqa: BLE001
                self._fail(event, error)
                if self._builtin is None:
                    raise RepeatTransaction from None

    def _fail(self, event: Event, error: Exception) -> None:
        """Note an event to be skipped, or raise its error."""
        failed = Failed.of(event, error)
        is_general = (
            is_configuration_error(error)
            or isinstance(error, SubjectKeyMissing)
            or str(error) == ENDS_TRANSACTION_MESSAGE
        )
        is_outage = isinstance(error, SourceUnavailable) or (
            is_driver_error(error) and is_unavailable(error)
        )
        event_id = skips.event_id(failed.stream, failed.version)
        stops = self._on_error == "stop" and event_id not in self.skips
        if stops or is_general or is_outage:
            error.add_note(f"Projection {self.projection.name!r} failed at {failed}.")
            if not is_outage:
                self.has_failed = True
            if self._builtin is not None and not (is_general or is_outage):
                error.add_note(skips.how_to_skip(self._builtin, self.projection.name, event_id))
                self.stopped_at = event_id
            raise error
        self.failed[failed.stream, failed.version] = failed

    def is_at(self, begin: Checkpoint) -> bool:
        """Adopt the target's position, whether it is ahead of `begin`, behind it, or equal."""
        name = self.projection.name
        revision = self.projection.revision
        if not self.load_position():
            stored = self._target.progress(name)
            # This note has the higher revision that a deliberate rebuild has replaced.
            left = (
                self._builtin.read_row(note_name("left revision", name)) if self._builtin else None
            )
            if stored is None or (
                self._builtin and stored[0] < revision and (left or (0,))[0] != revision
            ):
                raise TargetWentBack
            raise Misuse(
                f"Projection {name!r} is no longer of revision {revision}: another program has"
                " rebuilt it."
            )
        have = self.checkpoint.offsets
        if self._builtin and any(have.get(n, 0) < offset for n, offset in begin.offsets.items()):
            log.info("The target of projection %r has gone back; events are applied again.", name)
        return have == begin.offsets

    def _note_decoding(self, events: list[Event]) -> None:
        """Record how events are decoded. Raises `Misuse` if this store cannot decode these events
        as the tables need them."""
        name = self.projection.name
        current = self.decoding
        noted = self._noted(self.projection.revision)
        coming = types_in(events, current)
        stored = current if noted is None else self.renewed(noted)
        if changes := self.rules.changes(stored, current, coming):
            raise Misuse(
                f"Projection {name!r} stops: {', and '.join(changes)}. Run only its newest version,"
                " with the application's store."
            )
        if (joined := stored.joined(current, coming)) != noted:
            self._note(joined)

    def _noted(self, revision: int) -> Decoding | None:
        name = self.projection.name
        if self._builtin is not None:
            text = self._builtin.note("decoding", name, revision)
        else:
            row = self._target.progress(note_name("decoding", name))
            # A target for one projection may ignore the name, and return the position.
            text = row[1] if row and row[0] == revision and '"upcasters"' in row[1] else None
        return None if text is None else Decoding.read(text)

    def _note(self, decoding: Decoding) -> None:
        """The position has to be written afterwards, in the same transaction."""
        name, revision = self.projection.name, self.projection.revision
        if self._builtin is not None:
            self._builtin.write_note("decoding", name, revision, str(decoding))
        else:
            self._target.note_progress(note_name("decoding", name), revision, str(decoding))

    def renewed(self, stored: Decoding) -> Decoding:
        return stored.renewed(self.decoding, self._store, self.projection)

    def has_outdated_note(self) -> bool:
        """Whether the record has fingerprints of release 0.7, which another Python cannot check."""
        noted = self._noted(self.projection.revision)
        return noted is not None and noted != self.renewed(noted)

    def change_note(self, change: Callable[[Decoding, str], Decoding]) -> None:
        """Replace the record of the tables by a function of it and their position."""
        name, revision = self.projection.name, self.projection.revision
        with self._target.transaction():
            stored = self._target.progress(name)
            if stored is not None and stored[0] == revision:
                self._note(change(self.stored_decoding() or self.decoding, stored[1]))
                self._target.note_progress(name, revision, stored[1])

    def stored_decoding(self) -> Decoding | None:
        """Return how the tables were built, of whatever revision; None if that is not known."""
        if (stored := self._target.progress(self.projection.name)) is None:
            return self.decoding
        noted = self._noted(stored[0])
        return noted and self.renewed(noted)

    def load_position(self) -> bool:
        """Read the position of this revision of the projection; False if there is none."""
        progress = self._target.progress(self.projection.name)
        if progress is None or progress[0] != self.projection.revision:
            return False
        self.checkpoint = Checkpoint.of(progress[1])
        return True

    def begin(self, *, force: bool = False, replaced: tuple[str, ...] = ()) -> None:
        """Create empty tables and reset the position.

        force: also if the projection has started.
        replaced: as in `Decoding`.
        """
        projection = self.projection
        target = self._target
        name = projection.name
        revision = projection.revision
        with target.transaction() as db:
            stored = target.progress(name)
            if not force and stored is not None and stored[0] >= projection.revision:
                self.load_position()  # another runner was faster
                return
            builtin = self._builtin
            # `stage` prepares new tables beside the old ones, and returns False if they exist
            # already.
            if stored is not None and builtin and not builtin.stage(name, revision, anew=force):
                self.load_position()
                return
            if self._builtin is None:
                if stored is not None:
                    self.drop(db)
                call_sync(discard_result, projection.create, db)
            else:
                self._builtin.begin(projection, db, None if stored is None else stored[0])
                if stored is not None and stored[0] > revision:  # which is no loss of commits
                    self._builtin.write_row(note_name("left revision", name), stored[0], "")
            self._note(replace(self.decoding, replaced=replaced))
            target.note_progress(name, revision, "")
        self.checkpoint = Checkpoint()
        self.applied = 0
        self.skipped = 0


def renaming_refusal(writer: ProjectionWriter, rows: Mapping[str, tuple[int, str]]) -> str:
    """Return why a projection without a position may not begin; empty if it may.

    rows: the positions and notes of all projections in its target.
    """
    projection, decoding = writer.projection, writer.decoding
    if isinstance(projection, StateProjection):  # its table is named after it
        return ""
    for name in rows:
        if (note := rows.get(note_name("decoding", name))) and name != projection.name:
            other = writer.renewed(Decoding.read(note[1]))
            if (other.code, other.topic) == (decoding.code, decoding.topic):
                return (
                    f"Projection {projection.name!r} has the same code as {name!r}, and would apply"
                    " all events to its tables a second time. Keep the old name, or first run"
                    " `aegis event remove-projection` with the old version."
                )
    return ""
