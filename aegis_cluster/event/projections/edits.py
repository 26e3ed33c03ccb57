"""Decides what an edit of a projection means for its tables, for both a start and `aegis plan`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.event.projections.base import Projection, StateProjection
from aegis_cluster.event.projections.decoding import Decoding
from aegis_cluster.event.target import note_name

if TYPE_CHECKING:
    from aegis_cluster.client.plans import OnEdit

HOW_TO_REBUILD: Final = "call `rebuild()`, or run `aegis event project` with --rebuild"
_ADVICE: Final = f"increase `revision`, or {HOW_TO_REBUILD}."


class EditVerdict(NamedTuple):
    changes: tuple[str, ...]
    rebuilds: bool = False
    refusal: str = ""
    warnings: tuple[str, ...] = ()


class EditRules(NamedTuple):
    """The options of a projection's runner that decide about edits under the same revision."""

    name: str
    on_edit: OnEdit
    strict_upcasters: bool

    def judge(
        self, stored: Decoding, current: Decoding, coming: frozenset[str], *, may_rebuild: bool
    ) -> EditVerdict:
        """Compare how the tables were built with the present code.

        coming: the types of the events that are to be applied next.
        """
        lack = stored.lack(current, coming)
        certain = lack or stored.difference(current, coming)
        difference = certain or stored.possible_difference(current)
        is_edited = stored.is_edited(current)
        changes = ("its functions, streams or event types were edited",) * is_edited
        changes += (f"the tables were built {difference}",) * bool(difference)
        built = f"The tables of projection {self.name!r} were built"
        other_store = f"{built} {difference}. Use the application's store. If that has changed,"
        other_code = f"{built} by other code under the same revision. To apply all events again,"
        # A store that lacks an upcaster or the keys would rebuild the tables from wrong events.
        is_incomplete = bool((stored.met | coming) & stored.upcasters.keys() - {*current.upcasters})
        has_other_upcasters = bool(certain) and not is_incomplete
        rebuilds = self.on_edit == "rebuild" and (is_edited or has_other_upcasters)
        if rebuilds and may_rebuild and not is_incomplete:
            return EditVerdict(changes, rebuilds=True)
        is_refused = has_other_upcasters and self.on_edit != "warn"
        if lack or is_refused or (certain and self.strict_upcasters):
            return EditVerdict(changes, refusal=f"{other_store} {_ADVICE}")
        if is_edited and self.on_edit != "warn":
            return EditVerdict(changes, refusal=f"{other_code} {_ADVICE}")
        warnings = []
        if difference:
            warnings.append(f"{built} {difference}. If that changes their rows, {_ADVICE}")
        if is_edited:
            warnings.append(f"{other_code} {_ADVICE} With on_edit='rebuild', every edit does that.")
        return EditVerdict(changes, warnings=tuple(warnings))


def lower_revision(name: str, revision: int, stored: int) -> str:
    return (
        f"Projection {name!r} is no longer of revision {revision}: another program has rebuilt it"
        f" with revision {stored}. Run that one. To go back, {HOW_TO_REBUILD}."
    )


def renaming_refusal(
    projection: Projection, decoding: Decoding, rows: Mapping[str, tuple[int, str]]
) -> str:
    """Return why a projection without a position may not begin; empty if it may.

    rows: the positions and notes of all projections in its target.
    """
    if isinstance(projection, StateProjection):  # its table is named after it
        return ""
    for name in rows:
        if (note := rows.get(note_name("decoding", name))) and name != projection.name:
            other = Decoding.read(note[1])
            if (other.code, other.topic) == (decoding.code, decoding.topic):
                return (
                    f"Projection {projection.name!r} has the same code as {name!r}, and would apply"
                    " all events to its tables a second time. Keep the old name, or first run"
                    " `aegis event remove-projection` with the old version."
                )
    return ""
