"""The plan of a start: what it does with the state that an earlier version of a part has stored.

Every part that keeps state also stores its *definition*: the settings, and the fingerprints of the
functions, on which that state depends. A start compares the stored definition with its own, and
`aegis plan` shows the result of the same comparison.

All parts treat an edit alike. They compute their state again if the input is complete and nobody
gets anything twice. Otherwise they refuse, and name the remedies: a higher `revision`, or an
exemption for this one edit. A version that an edit has replaced needs a higher `revision` to
return.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final, Literal

from aegis_cluster.basics.options import invalid_option
from aegis_cluster.client.outdated import refuse_line

type Outcome = Literal["kept", "migrated", "recomputed", "rejected"]
type OnEdit = Literal["rebuild", "refuse"] | None
type Definition = dict[str, Any]
"""A value of JSON, without passwords."""

REPLACED_KEPT: Final = 32
"""How many replaced versions a part remembers."""

_ABSENT: Final = object()


@dataclass(frozen=True, slots=True)
class PartPlan:
    """The effect that a start would have on the stored state of one part.

    kind: such as `"processor"` or `"queue"`.
    outcome: `"kept"` as it is, `"migrated"` without reading old input, `"recomputed"` from the
        input, or `"rejected"` if there are refusals.
    is_new: nothing is stored yet.
    changes: how the definition differs from the stored one.
    actions: what the start would do about that.
    reread: how many records or rows it would read again, at most; None if that is not known.
    losses: what would be deleted or left out, and could not be computed again.
    refusals: why the start would be rejected, each with its remedy.
    warnings: what may be a mistake.
    """

    kind: str
    name: str
    outcome: Outcome = "kept"
    is_new: bool = False
    changes: tuple[str, ...] = ()
    actions: tuple[str, ...] = ()
    reread: int | None = 0
    losses: tuple[str, ...] = ()
    refusals: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.refusals:
            object.__setattr__(self, "outcome", "rejected")


class Planner(ABC):
    """Compares one part with its earlier version. No method changes anything.

    kind, name: together they identify the part's state from one version to the next.
    creates: the topics that its start creates, and that other parts may read.
    coming: the topics that the deployment creates before it starts this part.
    """

    creates: tuple[str, ...] = ()
    coming: frozenset[str] = frozenset()

    def __init__(self, kind: str, name: str) -> None:
        self.kind = kind
        self.name = name

    @abstractmethod
    def definition(self) -> Definition:
        """Return what the state depends on. This needs no cluster and no database."""

    @abstractmethod
    def compare(self, saved: Definition) -> PartPlan:
        """Plan a start after the version with this definition, without a cluster or a database.

        That version is assumed to have state, and to have all of its input still.
        """

    @abstractmethod
    async def plan(self, engine: Any) -> PartPlan:
        """Plan a start on what is stored now. The earlier version may be running."""


def checked_on_edit(value: str | None) -> OnEdit:
    match value:
        case None | "rebuild" | "refuse":
            return value
        case "warn":
            why = "an edit is now computed again where that is safe, and refused elsewhere"
            refuse_line(f'Leave on_edit="warn" out: {why}.', "on_edit")
            return None
    raise invalid_option("on_edit", value, "'rebuild', 'refuse' or None")


def short_id(*parts: object) -> str:
    """Return the name of a version, or of an edit from one version to another, for a program to
    quote. The parts are values of JSON."""
    return blake2b(json.dumps(parts, sort_keys=True).encode(), digest_size=4).hexdigest()


def with_replaced(replaced: tuple[str, ...], old: str, new: str) -> tuple[str, ...]:
    """Return the versions that have been replaced, after one more edit."""
    return tuple(each for each in (*replaced, old) if each != new)[-REPLACED_KEPT:]


def changed_settings(old: Mapping[str, object], new: Mapping[str, object]) -> tuple[str, ...]:
    """Describe each setting whose value differs: `max_deliveries was 5 and is 10`."""
    return tuple(
        f"{name} was {_shown(old.get(name, _ABSENT))} and is {_shown(new.get(name, _ABSENT))}"
        for name in {**old, **new}
        if old.get(name) != new.get(name)
    )


def _shown(value: object) -> str:
    if value is _ABSENT or value is None:
        return "not set"
    return json.dumps(value, ensure_ascii=False, default=str)
