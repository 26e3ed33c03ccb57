"""Checks the diagnostics of a node, which `node.diagnostics` collects. Nothing is measured here."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.cli.output.tables import size
from aegis_cluster.config import HostPort
from aegis_cluster.limits import MIB
from aegis_cluster.monitoring.explain import deaths
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.security.acl.model import ANONYMOUS

if TYPE_CHECKING:
    Diagnostics = Mapping[str, Any]

Level = Literal["ok", "warning", "problem"]

OTHER_FILES: Final = 100
FILES_ADVISED: Final = 4_096
SHARD_BYTES: Final = 36 * MIB
"""The memory that a shard takes before its first message."""
SKEW_WARNING_MS: Final = 1_000
SKEW_PROBLEM_MS: Final = 60_000
FREE_SPACE: Final = "Delete topics, shorten their retention, or make the disk larger."


class Check(NamedTuple):
    """The result of a check.

    area: limits, clock, disk, ports, doors (network listeners and other access) or capture.
    code: for scripts.
    do: the remedy; empty if all is well.
    """

    area: str
    level: Level
    code: str
    what: str
    do: str = ""


def check_diagnostics(diagnostics: Diagnostics, replicas: int) -> Iterator[Check]:
    """Check the diagnostics of a node.

    replicas: the most that one shard has.
    """
    yield from _limits(diagnostics, replicas)
    yield from _memory(diagnostics)
    if diagnostics["is_clock_synchronised"]:
        yield Check("clock", "ok", "clock_synchronised", "NTP keeps the clock.")
    else:
        yield Check(
            "clock",
            "warning",
            "clock_not_synchronised",
            "NTP is not known to keep the clock, so messages may get wrong timestamps.",
            "Turn it on, for example with `timedatectl set-ntp true`.",
        )
    yield from _disk(diagnostics)
    yield from _listeners(diagnostics)


def _limits(diagnostics: Diagnostics, replicas: int) -> Iterator[Check]:
    limit = diagnostics["open_files_limit"]
    needed = replicas + OTHER_FILES
    advised = max(FILES_ADVISED, 2 * needed)
    what = f"A shard may open {limit:,} files, and needs {needed:,} and two for each client."
    if limit >= advised:
        yield Check("limits", "ok", "open_files", what)
    else:
        do = f"Raise it to {advised:,} or more: `LimitNOFILE=` of its service, or `ulimit -Hn`."
        yield Check("limits", "problem" if limit < needed else "warning", "few_files", what, do)
    if diagnostics.get("shards", 1) > diagnostics["cores"]:
        what = f"{diagnostics['shards']} shards share {pluralize(diagnostics['cores'], 'core')}."
        yield Check(
            "limits", "warning", "few_cores", what, "Lower `shards` in the configuration file."
        )


def _memory(diagnostics: Diagnostics) -> Iterator[Check]:
    memory = diagnostics.get("memory") or {}
    if (limit := memory.get("limit_bytes")) and limit < memory["least_bytes"]:
        what = f"It may use {size(limit)} of memory, and needs {size(memory['least_bytes'])}."
        do = "Give it more, or fewer shards or listeners."
        yield Check("limits", "warning", "little_memory", what, do)
    if died := diagnostics.get("deaths"):
        what = " ".join(deaths.sentences(died))
        if deaths.lacks_memory(died):
            yield Check("limits", "problem", "killed_for_memory", what, deaths.MORE_MEMORY)
        else:
            yield Check("limits", "warning", "process_died", what, "See its `node.log`.")


def _disk(diagnostics: Diagnostics) -> Iterator[Check]:
    disk = diagnostics.get("disk")
    if disk is None:
        yield Check(
            "disk", "problem", "disk_unknown", "The disk does not say its size.", "Is it mounted?"
        )
    else:
        what = f"{size(disk['free_bytes'])} of {size(disk['bytes'])} are free."
        if diagnostics.get("is_full") or disk["free_bytes"] < SHARD_BYTES:
            yield Check("disk", "problem", "disk_full", f"The disk is full: {what}", FREE_SPACE)
        elif disk["is_low"]:
            yield Check(
                "disk", "warning", "disk_low", f"The disk is nearly full: {what}", FREE_SPACE
            )
        else:
            yield Check("disk", "ok", "disk_free", what)
    if diagnostics.get("durability") == "memory":
        yield Check(
            "disk",
            "warning",
            "not_synced",
            "Messages are acknowledged before they are on the disk, so a power cut may lose some.",
            "Remove `durability` from the configuration file, unless that is meant.",
        )


def _listeners(diagnostics: Diagnostics) -> Iterator[Check]:
    has_keys = any(
        door["kind"] == "native" and door["has_login"] for door in diagnostics.get("doors", ())
    )
    for listener in diagnostics.get("doors", ()):
        is_closed = (
            has_keys and not diagnostics.get("admits_anonymous") and not listener.get("is_exempt")
        )
        if has_keys and not (
            is_closed or listener["has_login"] or listener["kind"] == "http_metrics"
        ):
            yield _exception(listener)
        else:
            yield _listener({**listener, "has_login": listener["has_login"] or is_closed})


def _exception(listener: Diagnostics) -> Check:
    """Describe a listener of a node with keys that admits clients without a login."""
    kind = listener["kind"]
    what = f"`{kind}` at {HostPort(listener['host'], listener['port'])} asks for no login"
    if listener.get("is_exempt"):
        what += ", and its clients may do everything."
        do = "Remove it from `without_login`, unless that is meant."
    else:
        what += f", and its clients have the rights of the user {ANONYMOUS}."
        do = f"Give them users, and run `aegis acl remove --user {ANONYMOUS} --all`."
    return Check("doors", "warning", "door_open", what, do)


def _listener(listener: Diagnostics) -> Check:
    kind = listener["kind"]
    at = HostPort(listener["host"], listener["port"])
    name = {"native": "Its own protocol", "kafka": "Kafka's protocol"}.get(kind, "HTTP")
    if listener["is_local"] and (url := listener.get("public_url")):
        what = f"A proxy offers HTTP at {at} as {url}."
        if listener["has_login"] and url.startswith("https:"):
            return Check("doors", "ok", "door_guarded", what)
        do = "Let the proxy use TLS, and give the node keys unless the proxy asks for a login."
        return Check("doors", "warning", "door_open", what, do)
    if listener["is_local"]:
        return Check("doors", "ok", "door_local", f"{name} at {at} is for this machine only.")
    if kind == "http_metrics":
        return Check("doors", "ok", "door_metrics", f"HTTP at {at} has only metrics and health.")
    if listener["has_login"] and listener["is_encrypted"]:
        return Check(
            "doors", "ok", "door_guarded", f"{name} at {at} is encrypted and authenticated."
        )
    if listener["has_login"]:
        what = f"{name} at {at} is not encrypted, so the network sees passwords and messages."
        return Check(
            "doors", "problem", "door_plain", what, "Set `[node.tls]` in the configuration file."
        )
    if kind == "http" and not listener.get("has_data"):
        what = f"Whoever reaches HTTP at {at} can read the metrics, and change and delete schemas."
        do = "Give the node keys and `[node.tls]`, or offer only `http_metrics` to the network."
        return Check("doors", "warning", "door_open", what, do)
    do = "Give the node keys and `[node.tls]`"
    if kind == "native":
        do = "Give the node keys (`[node.security]`, `aegis keys`)"
    what = (
        f"{name} at {at} has no authentication: whoever reaches it can read and write everything."
    )
    return Check("doors", "problem", "door_open", what, f"{do}, and remove `insecure`.")


def skew(ahead_ms: int) -> Check:
    """Check a node's clock.

    ahead_ms: how far a node's clock is at least ahead of this machine's.
    """
    if abs(ahead_ms) < SKEW_WARNING_MS:
        return Check("clock", "ok", "clock_agrees", "The clock agrees with this machine's.")
    side = "ahead of" if ahead_ms > 0 else "behind"
    return Check(
        "clock",
        "warning" if abs(ahead_ms) < SKEW_PROBLEM_MS else "problem",
        "clock_differs",
        f"The clock is {rough_duration(abs(ahead_ms))} {side} this machine's.",
        "Let NTP set both, for example with `timedatectl set-ntp true`.",
    )
