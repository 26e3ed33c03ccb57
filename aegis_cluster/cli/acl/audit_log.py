"""`aegis acl log | refusals`, which read the audit topic.

An entry's "door" is its listener. A `Grant` is the `aegis acl add` command that gives a
permission, as one ACL or as a preset for a role.
"""

from __future__ import annotations

import json
from collections import Counter, deque
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC
from aegis_cluster.cli.acl.options import user_name
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import Output, cluster_command, duration
from aegis_cluster.cli.output import tables
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.client.admin.acls import read_acls
from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.errors import RequestTimeout, TopicNotFound
from aegis_cluster.ids import AUDIT_TOPIC, CDC_TOPIC
from aegis_cluster.security.acl.advice import grant_for
from aegis_cluster.security.acl.feed_topics import control_topic_of
from aegis_cluster.security.acl.implied import WRITE_ANY, decide_implied, may_produce
from aegis_cluster.security.acl.model import (
    ADMINISTER,
    ANY,
    OPERATE,
    Caller,
    Kind,
    Operation,
    Permission,
)
from aegis_cluster.security.acl.rules import IMPLIED_BY, AclDecision, RuleSet, decide
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.messages import audit

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.security.acl.grants import Grant
    from aegis_cluster.security.acl.model import Rule

_REFUSALS: Final = (audit.AuditKind.REFUSED, audit.AuditKind.WOULD_REFUSE)

since_option = click.option(
    "--since",
    "since_ms",
    default="24h",
    callback=duration,
    metavar="DURATION",
    help="Only entries newer than this.",
)
user_option = click.option(
    "--user", callback=user_name, metavar="NAME", help="Only the entries of this user."
)


async def _entries(
    engine: StreamingEngine, since_ms: int, user: str | None
) -> AsyncIterator[dict[str, Any]]:
    """Yield the entries up to the present end. The counts of dropped events are included for any
    user.
    """
    try:
        ends = (await engine.offsets(AUDIT_TOPIC))[0]
    except TopicNotFound:
        raise CommandFailed(
            f"There is no topic {AUDIT_TOPIC} that this user may read. `aegis acl enable --audit`"
            " begins it, and administrators can read it."
        ) from None
    async with engine.subscribe(
        AUDIT_TOPIC, start=from_ms(max(0, now_ms() - since_ms))
    ) as subscriber:
        while min(subscriber.positions.values()) < ends.high_watermark:
            messages = await subscriber.poll(timeout=engine.request_timeout)
            # A quota keeps polls empty until `polls_until`.
            if not messages and engine.cluster.now() > engine.cluster.delays.polls_until:
                raise RequestTimeout(f"{AUDIT_TOPIC} could not be read to its end in time.")
            for entry in (json.loads(message.payload) for message in messages):
                if user in (None, ANY, entry["user"]) or entry["kind"] == audit.AuditKind.LEFT_OUT:
                    yield entry


@click.command()
@since_option
@user_option
@click.option(
    "--count", type=click.IntRange(1, 10**9), default=100, help="Show this many recent entries."
)
@cluster_command()
async def log(engine: StreamingEngine, since_ms: int, user: str | None, count: int) -> Output:
    """Show the newest audit log entries.

    \b
    Example:
      aegis acl log --user billing --since 1h
    """
    newest: deque[dict[str, Any]] = deque(maxlen=count)
    async for entry in _entries(engine, since_ms, user):
        newest.append(entry)
    rows = [
        [e["time"][:19], e["kind"], e["user"] or None, e["door"] or None, e["times"], _what(e)]
        for e in newest
    ]
    columns = ["time (UTC)", "kind", "user", "listener", "times", "what"]
    return list(newest), lambda: tables.show(columns, rows, empty="Nothing is recorded.")


def _what(entry: dict[str, Any]) -> str:
    name = "" if entry["resource"] == Kind.CLUSTER else entry["name"]
    need = " ".join(filter(None, [entry["operation"], entry["resource"], name]))
    return ": ".join(filter(None, [entry["request"], need, entry["detail"]]))


@click.command()
@since_option
@user_option
@cluster_command()
async def refusals(engine: StreamingEngine, since_ms: int, user: str | None) -> Output:
    """Show what was denied, or would have been, and is still not allowed.

    Each permission comes with a command that gives it, also after the application restarts on
    another machine. Read the commands before you run them.

    \b
    Example:
      aegis acl refusals --since 7d
    """
    rules = (await read_acls(engine.cluster, engine.deadline(None))).rules
    counts: Counter[tuple[Caller, Permission]] = Counter()
    left_out = 0
    async for entry in _entries(engine, since_ms, user):
        if entry["kind"] == audit.AuditKind.LEFT_OUT and entry["detail"] in _REFUSALS:
            left_out += entry["times"]
        elif entry["kind"] in _REFUSALS and entry["resource"] and entry["request"] != "login":
            need = Permission(Operation(entry["operation"]), Kind(entry["resource"]), entry["name"])
            counts[Caller(entry["user"], entry["host"]), need] += entry["times"]
    await engine.cluster.catch_up(None, engine.deadline(None))
    topics = engine.cluster.metadata.topics
    feeds = [name for name, info in topics.items() if info.settings.kind == FEED_KIND]
    missing = _missing(rules, counts + _for_control_topics(rules, counts, feeds))

    def show() -> None:
        for command in dict.fromkeys(row["command"] for row in missing):
            for row in (row for row in missing if row["command"] == command):
                say(f"# {row['user']}, {tables.format_count(row['times'])} times: {row['why']}")
            say(*filter(None, [command]))
        if not missing:
            note("The ACLs allow all that is recorded.")
        if left_out:
            note(f"{left_out:,} more refusals came too fast to be recorded.")

    return {"missing": missing, "left_out": left_out}, show


def _for_control_topics(
    rules: RuleSet, counts: Counter[tuple[Caller, Permission]], feeds: list[str]
) -> Counter[tuple[Caller, Permission]]:
    """Return the permissions that readers of the shared CDC control topic will lack, once the
    preset --connector has given each change feed a control topic of its own.
    """

    def reading(topic: str) -> Permission:
        return Permission(Operation.READ, Kind.TOPIC, topic)

    lacking: Counter[tuple[Caller, Permission]] = Counter()
    for (caller, need), times in counts.items():
        for feed in feeds if need == reading(CDC_TOPIC) else ():
            if (caller, reading(feed)) in counts or decide(rules, caller, reading(feed)).is_allowed:
                lacking[caller, reading(control_topic_of(feed))] = times
    return lacking


def _missing(rules: RuleSet, counts: Counter[tuple[Caller, Permission]]) -> list[dict[str, Any]]:
    """Return a row for each missing permission. Those that one grant gives share its command."""
    lacking: dict[str, set[Permission]] = {}
    for caller, need in counts:
        lacking.setdefault(caller.user, set()).add(need)
    advice = {(c, need): _grant_for(c.user, need, lacking[c.user]) for c, need in sorted(counts)}
    planned = RuleSet(rules)
    grants: dict[Rule | None, Grant] = {}
    rows: dict[tuple[str, Permission], dict[str, Any]] = {}
    for (caller, need), suggested in sorted(
        advice.items(), key=lambda item: _rank(item[0][1], item[1])
    ):
        now = _decision(rules, caller, need)
        if now.is_allowed or need.name == HIDDEN_TOPIC:
            continue
        then = _decision(planned, caller, need)
        if suggested and not then.is_allowed and not _denies(now, need):
            planned.change(suggested.rules(), ())
            grants.update(dict.fromkeys(suggested.rules(), suggested))
        grant = None if _denies(now, need) else grants.get(then.rule, suggested)
        row = rows.setdefault((caller.user, need), _row(caller.user, need, now, grant))
        row["times"] += counts[caller, need]
    return [rows[key] for key in sorted(rows)]


def _grant_for(user: str, need: Permission, others: set[Permission]) -> Grant | None:
    return None if need[1:] == (Kind.TOPIC, CDC_TOPIC) else grant_for(user, need, others)


def _rank(need: Permission, grant: Grant | None) -> int:
    """Presets come first, and last the permissions that others may imply."""
    if grant and grant.is_preset and grant.option != "consumer":  # that is for an implied id
        return 0
    is_implied = need.operation in IMPLIED_BY or need.kind is Kind.TRANSACTIONAL_ID
    return 2 if is_implied or need == WRITE_ANY else 1


def _decision(rules: RuleSet, caller: Caller, need: Permission) -> AclDecision:
    if need == WRITE_ANY:
        return may_produce(rules, caller)
    decision = decide_implied(rules, caller, need)
    if need == OPERATE and not decision.is_allowed:
        return decide(rules, caller, ADMINISTER)
    return decision


def _denies(decision: AclDecision, need: Permission) -> bool:
    return decision.rule is not None and decision.rule.kind is need.kind


def _row(user: str, need: Permission, decision: AclDecision, grant: Grant | None) -> dict[str, Any]:
    why = "lacks write on any topic" if need == WRITE_ANY else f"lacks {need}"
    if _denies(decision, need):  # an administrator has meant that, so it gets no command
        why += f", by the ACL: {decision.rule}"
    elif (need.kind, need.name) == (Kind.TOPIC, CDC_TOPIC):
        why += ", which all feeds share; the preset --connector FEED does without"
    permission = {"operation": need.operation, "resource": need.kind, "name": need.name}
    return {
        "user": user,
        **permission,
        "times": 0,
        "why": why,
        "command": grant and grant.command(),
    }
