"""Decides what an edit of a projection means for its tables, for both a start and `aegis plan`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from aegis_cluster.basics.fingerprints.upgrades import is_from_other_python
from aegis_cluster.client.plans import short_id
from aegis_cluster.event.projections.base import Projection

if TYPE_CHECKING:
    from aegis_cluster.client.plans import OnEdit
    from aegis_cluster.event.projections.decoding import Decoding

HOW_TO_REBUILD: Final = "call `rebuild()`, or run `aegis event project` with --rebuild"


class EditVerdict(NamedTuple):
    """action: `"accept"` keeps the tables, and records that they fit the present code."""

    changes: tuple[str, ...] = ()
    action: Literal["continue", "accept", "rebuild", "refuse"] = "continue"
    refusal: str = ""


class EditRules(NamedTuple):
    """The options of a projection's runner that decide about edits under the same revision."""

    projection: Projection
    on_edit: OnEdit
    keep: list[str]

    def changes(
        self, stored: Decoding, current: Decoding, coming: frozenset[str]
    ) -> tuple[str, ...]:
        """Describe how the present code differs from that of the tables.

        coming: the types of the events that are to be applied next.
        """
        difference = stored.lack(current, coming) or stored.difference(current, coming)
        edit = "its functions, streams or event types were edited"
        if is_from_other_python(stored.code):
            edit = "its code may have changed, because 0.7 ran it under another Python"
        changes = (edit,) * stored.is_edited(current)
        return changes + (f"the tables were built {difference}",) * bool(difference)

    def judge(
        self,
        stored: Decoding,
        current: Decoding,
        coming: frozenset[str],
        position: str,
        obstacle: str,
    ) -> EditVerdict:
        """Decide for a start.

        position: that of the tables.
        obstacle: why they cannot be built again; empty if they can.
        """
        if not (changes := self.changes(stored, current, coming)):
            return EditVerdict()
        edit = short_id(stored.version, current.version, self.projection.revision)
        if edit in self.keep and not stored.lack(current, coming):
            return EditVerdict(changes, "accept")
        remedy = f"To apply all events again, give it revision = {self.projection.revision + 1}."
        # Such a store would rebuild the tables from wrong events.
        lacking = (stored.met | coming) & stored.upcasters.keys() - current.upcasters.keys()
        if lacking or stored.topic != current.topic:
            why = f"Use the application's store, unless that has changed. {remedy}"
        elif obstacle:
            why = obstacle
        elif self.on_edit == "refuse":
            why = remedy
        elif current.version in stored.replaced:
            why = f"A later version has replaced this one. Run that one. {remedy}"
        else:
            return EditVerdict(changes, "rebuild")
        if stored.failed_at == position and not stored.difference(current, coming):
            return EditVerdict(changes, "accept")
        refusal = (
            f"Projection {self.projection.name!r} cannot continue: {', and '.join(changes)}. {why}"
        )
        if not stored.lack(current, coming):
            refusal += f" If its rows are still right, give its runner keep={edit!r},"
            refusal += f" or add --keep {edit}."
        return EditVerdict(changes, "refuse", refusal)


def lack_of_drop(projection: Projection, target: object) -> str:
    """Return why a projection's tables cannot be replaced; empty if they can."""
    has_drop = getattr(type(projection), "drop", Projection.drop) is not Projection.drop
    if has_drop or not getattr(target, "rebuilds_in_place", True):
        return ""
    return f"{type(projection).__name__} needs a method `drop` to be rebuilt."


def lower_revision(name: str, revision: int, stored: int) -> str:
    return (
        f"Projection {name!r} is no longer of revision {revision}: another program has rebuilt it"
        f" with revision {stored}. Run that one. To go back, {HOW_TO_REBUILD}."
    )
