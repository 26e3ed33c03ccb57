"""The table of advice: the words of an error, and what an operator does who has read them.

The rule it protects: the operator does what the error says, and nothing else. Only that may excuse
a result from having deleted orders, so whatever skips them in silence is wrong.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from chaos.application.features.processors import Processor, Totals

if TYPE_CHECKING:
    from collections.abc import Callable

    from chaos.application.feature import Feature

STOPS_MAX: Final = 3


class Useless(Exception):
    """An error has no advice that its program can follow."""


def paste(feature: Feature, command: str) -> None:
    feature.cluster.aegis(command)


def create_topic(feature: Feature, topic: str) -> None:
    feature.aegis(f"topic create {topic} --if-not-exists")


def reset_group(feature: Feature) -> None:
    if not feature.group:
        raise Useless("it has no group")
    feature.skip_deleted()
    feature.aegis("group reset {group} --to earliest")


def start_anew(feature: Feature) -> None:
    feature.start_anew()


def rename_step(feature: Feature, name: str) -> None:
    if not isinstance(feature, Totals):
        raise Useless("its steps have not moved")
    feature.compute_again(name)


def reset_processor(feature: Feature, options: str = "") -> None:
    if not isinstance(feature, Processor):
        raise Useless("it is no processor")
    feature.reset_state(options)


def skip_deleted(feature: Feature, command: str) -> None:
    feature.skip_deleted()
    feature.aegis(command)


def start_anew_with_key_by(feature: Feature) -> None:
    if not isinstance(feature, Totals):
        raise Useless("its records are repartitioned already")
    feature.has_key_by = True
    feature.start_anew()


def accept_loss(feature: Feature) -> None:
    feature.accept_loss()


def restart(feature: Feature) -> None:
    """Do nothing more than after every advice."""


ADVICE: Final[dict[str, Callable[..., None]]] = {
    r"gives it with `aegis (acl add --[^`]+)`": paste,
    r"is moved there with `aegis group reset`": reset_group,
    r"another application_id.* Add a key_by\(\)": start_anew_with_key_by,
    r"another name, and add drop=\['(.+?)'\]": rename_step,
    r"`aegis (stream reset \S+ --keep-state)` continues without": skip_deleted,
    r"`aegis stream reset \S+( --replace-rows|)`": reset_processor,
    r"another application_id": start_anew,
    r"has removed records .* call `accept_loss\(\)`": accept_loss,
    r"call `rebuild\(\)`": start_anew,
    r"allow_missing=True, and store the result with `store.snapshot`": accept_loss,
    r"on_doubt='skip' until it has caught up, and then delete and insert again": accept_loss,
    r"was deleted.* (?:[Cc]all|subscribe) again": restart,
    r"There is no topic '(.+)'. Create it": create_topic,
    r"To start again, empty its tables": start_anew,
}
"""Each function gets the feature, and the groups of its pattern."""


def follow(feature: Feature, error: BaseException, times: int) -> None:
    """Do what the error of a stopped program says. times: how often it has stopped since the
    last event. Raises `Useless`."""
    if times > STOPS_MAX:
        raise Useless("its advice does not help")
    for words, act in ADVICE.items():
        if found := re.search(words, str(error)):
            act(feature, *found.groups())
            return
    if not getattr(error, "retriable", False):
        raise Useless("it gives no advice")
