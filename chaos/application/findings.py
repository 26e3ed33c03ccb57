"""How a feature has broken the rule, in words that tell one fault from another."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from chaos.application.feature import Feature


class Finding(NamedTuple):
    """events: all so far, the cause last."""

    feature: str
    events: tuple[str, ...]
    symptom: str
    details: str = ""

    def __str__(self) -> str:
        return (
            f"{self.feature} after {', '.join(self.events)}: {self.symptom} {self.details}".strip()
        )


def differences(feature: Feature) -> dict[str, list[int]]:
    """Compare a result with the plain computation. Returns the numbers of the orders for each
    symptom, such as "lacks new" or "repeats old"."""
    have, want = Counter(feature.result()), Counter(feature.expected())
    missing = {number for number, _ in want - have}
    verbs = dict.fromkeys(missing, "lacks")
    for row in have - want:
        verbs[row[0]] = "alters" if row[0] in missing else "repeats" if row in want else "keeps"
    symptoms = defaultdict(list)
    for number, verb in sorted(verbs.items()):
        symptoms[f"{verb} {_kind_of(feature, number)}"].append(number)
    return dict(sorted(symptoms.items()))


def _kind_of(feature: Feature, number: int) -> str:
    shop = feature.shop
    kinds = {"deleted": shop.deleted[feature.source], "undone": shop.undone, "old": feature.seen}
    return next((kind for kind, orders in kinds.items() if shop.placed[number] in orders), "new")
