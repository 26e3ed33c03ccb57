"""Explains a topic: whether it works, how it is set up, and who reads it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from aegis_cluster.monitoring.explain.findings import (
    Finding,
    blocking_finding,
    join_names,
    pluralize,
)
from aegis_cluster.monitoring.explain.partitions import explain_partition

if TYPE_CHECKING:
    from aegis_cluster.monitoring.explain.partitions import ObservedPartition


@dataclass(frozen=True, slots=True)
class ObservedReader:
    """A consumer group or a persistent subscription.

    kind: `"group"` or `"subscription"`.
    """

    kind: str
    name: str
    consumers: int
    lag: int | None
    unknown: str | None = None

    @property
    def waiting(self) -> str:
        known = pluralize(self.lag, "message", "wait") if self.lag else "nothing waits"
        if self.unknown:
            return f"{f'at least {known}' if self.lag else 'its lag is unknown'}. {self.unknown}"
        return f"{known}."


@dataclass(frozen=True, slots=True)
class ObservedTopic:
    """A topic.

    settings: those that are not defaults, as `aegis topic alter` takes them.
    readers: None if a coordinator did not answer.
    """

    name: str
    partitions: tuple[ObservedPartition, ...]
    settings: Mapping[str, str]
    readers: tuple[ObservedReader, ...] | None
    has_acls: bool = False


def explain_topic(observed: ObservedTopic) -> list[Finding]:
    """Find what is wrong with the partitions, then the settings and the readers."""
    if not observed.partitions:
        what = f"No node that answers reports on the partitions of {observed.name}."
        do = "Ask again in a moment; if that does not help, look at `aegis cluster status`."
        return [blocking_finding("not_reported", what, do)]
    problems = list(_problems(observed))
    works = [] if any(finding.blocks for finding in problems) else [_serves(observed)]
    return [*works, *problems, *_settings(observed), *_readers(observed)]


def _serves(observed: ObservedTopic) -> Finding:
    leaders = Counter(partition.leader or "" for partition in observed.partitions)
    messages = sum((p.high_watermark or 0) - (p.log_start or 0) for p in observed.partitions)
    copies = max(len(partition.replicas) for partition in observed.partitions)
    leading = join_names(f"{name} ({count})" for name, count in sorted(leaders.items()))
    return Finding(
        "serves",
        f"{observed.name} takes writes and reads:"
        f" {pluralize(len(observed.partitions), 'partition')} with"
        f" {pluralize(copies, 'replica')} each, {pluralize(messages, 'offset')}. Leaders:"
        f" {leading}.",
        who=tuple(sorted(leaders)),
    )


def _problems(observed: ObservedTopic) -> Iterator[Finding]:
    """One finding of each kind, since partitions often share a reason."""
    by_code: dict[str, list[Finding]] = {}
    for partition in observed.partitions:
        for finding in explain_partition(partition):
            if finding.code != "serves":
                by_code.setdefault(finding.code, []).append(finding)
    for same in by_code.values():
        more = len(same) - 1
        command = f"aegis explain partition {observed.name}"
        hint = f" {pluralize(more, 'more finding')} like this: `{command}`."
        yield replace(same[0], what=same[0].what + (hint if more else ""))


def _settings(observed: ObservedTopic) -> Iterator[Finding]:
    if observed.settings:
        changed = ", ".join(f"{name} {value}" for name, value in observed.settings.items())
        yield Finding("settings", f"Settings that differ from the defaults: {changed}.")


def _readers(observed: ObservedTopic) -> Iterator[Finding]:
    if observed.readers is None:
        yield Finding(
            "readers_unknown",
            "Who reads it is unknown, because a coordinator did not answer in time.",
            "Ask again in a moment; if that does not help, look at `aegis cluster status`.",
        )
    elif not observed.readers:
        seen = " that this user may see" * observed.has_acls
        yield Finding("no_readers", f"No consumer group and no queue{seen} reads it.")
    for reader in sorted(observed.readers or (), key=lambda r: (-(r.lag or 0), r.kind, r.name)):
        consumers = pluralize(reader.consumers, "consumer") if reader.consumers else "no consumers"
        name = reader.name if reader.kind == "group" else f"{observed.name}/{reader.name}"
        yield Finding(
            "reader_behind" if reader.lag else "reader",
            f"{reader.kind.capitalize()} {reader.name} has {consumers}, and {reader.waiting}",
            f"`aegis explain {reader.kind} {name}` says whether it makes progress."
            if reader.lag != 0
            else "",
            who=(reader.name,),
        )
