"""`aegis acl add | remove | list | test | enable`."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.cli.acl import audit_log, options, remarks
from aegis_cluster.cli.app import FAILED, CommandFailed
from aegis_cluster.cli.connection import Output, cluster_command, json_option
from aegis_cluster.cli.output import tables
from aegis_cluster.cli.output.terminal import note, say, write_json
from aegis_cluster.client.admin.acls import (
    change_rules,
    read_acls,
    read_grants,
    record_grants,
    set_mode,
)
from aegis_cluster.client.admin.users import credentials_of
from aegis_cluster.errors import Forbidden
from aegis_cluster.security.acl.grants import Grant, Removal, by_rule, in_force, removal, to_record
from aegis_cluster.security.acl.implied import decide_implied
from aegis_cluster.security.acl.model import (
    ADMINISTER,
    ANY,
    EVERYBODY,
    Caller,
    Effect,
    Kind,
    Mode,
    Operation,
    Pattern,
    Rule,
    name_and_pattern,
    principal_of,
    user_of,
)

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cli.acl.options import Resources
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.security.acl.table import Acls

MODES = {
    Mode.OFF: "ACLs are off, so every client has full access. `aegis cluster up --secure` turns"
    " them on; in a cluster of release 0.7 with keys, `aegis cluster finalize` does.",
    Mode.AUDIT: "ACLs are only audited; `aegis acl refusals` shows what they would deny.",
    Mode.ENFORCE: "ACLs are enforced.",
}


@click.group()
def acl() -> None:
    """Manage ACLs, and inspect denied requests."""


@acl.command()
@options.rule_options
@cluster_command()
async def add(engine: StreamingEngine, user: str, grants: list[Grant]) -> Output:
    """Add ACLs, one by one or as a preset.

    Options for resources may be repeated.

    \b
    Examples:
      aegis acl add --user billing --allow read --topic 'orders*'
      aegis acl add --user ops --operator
      aegis acl add --user shop --producer --topic orders
      aegis acl add --user billing --consumer --topic orders --group billing
    """
    rules, warnings = await add_grants(engine, user, grants)

    def show() -> None:
        show_rules(rules)
        note(*warnings)

    return {"added": list(map(plain_rule, rules)), "warnings": warnings}, show


async def add_grants(
    engine: StreamingEngine, user: str, grants: list[Grant]
) -> tuple[list[Rule], list[str]]:
    """Add the ACLs of some grants. Returns them, and what the administrator should know."""
    cluster = engine.cluster
    deadline = engine.deadline(None)
    rules = list(by_rule(grants))
    acls, user_rules, recorded = await _read(cluster, user, deadline)
    live = in_force(recorded, user_rules)
    warnings = [*remarks.on_user(user, await credentials_of(cluster, user, deadline))]
    await record_grants(cluster, recorded, live | to_record(grants, live, user_rules), deadline)
    await change_rules(cluster, rules, (), deadline)
    for feed in {grant.value for grant in grants if grant.option == "connector"}:
        from aegis_cluster.cdc.control_topic import separate

        await separate(engine, feed)
    acls.rules.change(rules, ())
    await cluster.catch_up(None, engine.deadline(None))
    warnings += remarks.on_other_rules(acls.rules, user, rules, Effect.DENY)
    warnings += remarks.on_prefixes(acls.rules, grants, cluster.metadata.topics)
    return rules, warnings + [MODES[acls.mode]] * (acls.mode is not Mode.ENFORCE)


async def give_first_rights(engine: StreamingEngine, user: str, grants: list[Grant]) -> list[str]:
    """Add the presets of a user who has just got a login. Returns remarks about its rights."""
    if grants:
        return (await add_grants(engine, user, grants))[1]
    acls = await read_acls(engine.cluster, engine.deadline(None))
    if acls.mode is not Mode.ENFORCE:
        return [MODES[acls.mode]] if engine.cluster.has_keys else []
    if acls.rules.allows_something(user):
        return []
    example = Grant(user, "consumer", "", (("group", "GROUP"), ("topic", "TOPIC")))
    return [f"{user} has no rights yet. Give some with a preset, such as `{example.command()}`."]


async def _read(
    cluster: ClusterClient, user: str, deadline: float
) -> tuple[Acls, set[Rule], set[Grant]]:
    """Return all ACLs, and a user's own ACLs and recorded grants."""
    await cluster.check_acls([ADMINISTER], deadline)  # or the error would advise too little
    acls = await read_acls(cluster, deadline)
    user_rules = {rule for rule in acls.rules if rule.principal == principal_of(user)}
    return acls, user_rules, await read_grants(cluster, user, deadline)


@acl.command()
@options.rule_options
@click.option("--all", "everything", is_flag=True, help="All ACLs of this user.")
@cluster_command()
async def remove(
    engine: StreamingEngine, user: str, grants: list[Grant], everything: bool
) -> Output:
    """Remove the ACLs that `add` creates with the same options.

    Removing a preset keeps the ACLs that the user's other presets need.

    \b
    Examples:
      aegis acl remove --user billing --allow read --topic 'orders*'
      aegis acl remove --user billing --all
    """
    if everything and grants:
        raise click.UsageError("Give either --all, or the ACLs to remove.")
    cluster = engine.cluster
    deadline = engine.deadline(None)
    acls, user_rules, recorded = await _read(cluster, user, deadline)
    live = in_force(recorded, user_rules)
    planned = (
        Removal(sorted(user_rules), {}, set()) if everything else removal(grants, live, user_rules)
    )
    left = user_rules.difference(planned.gone)
    kept = [rule for rule in by_rule(grants) if rule in left]
    if not planned.gone and planned.left == live:
        what = "preset" if kept else "ACL"
        raise CommandFailed(f"There is no such {what}. `aegis user show` lists those of {user!r}.")
    await change_rules(cluster, (), planned.gone, deadline)
    with suppress(Forbidden):  # it has removed its own ACLs, and records without any do not count
        await record_grants(cluster, recorded, in_force(planned.left, left), deadline)
    acls.rules.change((), planned.gone)

    def show() -> None:
        show_rules(planned.gone)
        note(*remarks.on_removal(planned, kept))
        note(*remarks.on_other_rules(acls.rules, user, planned.gone, Effect.ALLOW))

    return {"removed": [*map(plain_rule, planned.gone)], "kept": [*map(plain_rule, kept)]}, show


@acl.command("list")
@click.option(
    "--user", callback=options.user_name, metavar="NAME", help="Only those for this user."
)
@options.resource_options
@cluster_command()
async def list_command(engine: StreamingEngine, user: str | None, resources: Resources) -> Output:
    """List the ACLs, and say whether they are enforced.

    With a user or a resource, it lists all that apply, also by a prefix or `*`.

    \b
    Examples:
      aegis acl list
      aegis acl list --topic orders --json
    """
    acls = await read_acls(engine.cluster, engine.deadline(None))
    rules = sorted(
        rule
        for rule in acls.rules
        if user is None or rule.principal in (principal_of(user), EVERYBODY)
        if not resources or any(_overlaps(rule, name) for name in resources.get(rule.kind, ()))
    )

    def show() -> None:
        show_rules(rules)
        note(("" if rules else "There are no such ACLs. ") + MODES[acls.mode])

    return {"mode": acls.mode, "rules": list(map(plain_rule, rules))}, show


def _overlaps(rule: Rule, text: str) -> bool:
    name, pattern = name_and_pattern(text)
    return (
        name == ANY
        or rule.name == name
        or (rule.name, rule.pattern) == (ANY, Pattern.LITERAL)
        or (rule.pattern is Pattern.PREFIXED and name.startswith(rule.name))
        or (pattern is Pattern.PREFIXED and rule.name.startswith(name))
    )


@acl.command()
@click.option("--user", required=True, callback=options.user_name, metavar="NAME", help="The user.")
@click.option(
    "--operation",
    "--allow",
    "wanted",
    required=True,
    multiple=True,
    callback=options.operations,
    metavar="LIST",
    help="The operation, such as read or write.",
)
@options.resource_options
@click.option("--host", callback=options.address, metavar="ADDRESS", help="From this IP address.")
@json_option
@cluster_command(with_json=False)
async def test(
    engine: StreamingEngine,
    user: str,
    wanted: list[Operation],
    resources: Resources,
    host: str | None,
    as_json: bool,
) -> None:
    """Say whether the ACLs allow something, and which one decides.

    The exit code is 1 if they do not.

    \b
    Example:
      aegis acl test --user billing --operation read --topic orders
    """
    needs = options.needs_of(wanted, resources)
    if any(need.name.endswith(ANY) for need in needs):
        raise click.UsageError("Name one resource, not a prefix: ACLs may differ within it.")
    acls = await read_acls(engine.cluster, engine.deadline(None))
    credentials = await credentials_of(engine.cluster, user, engine.deadline(None))
    caller = Caller(user, host or "", is_trusted=credentials == {"gateway"})
    decisions = {need: decide_implied(acls.rules, caller, need) for need in needs}
    is_allowed = all(decision.is_allowed for decision in decisions.values())
    rows = [
        {"operation": need.operation, "resource": need.kind, "name": need.name, "allowed": allowed}
        | {"rule": rule and plain_rule(rule)}
        for need, (allowed, rule) in decisions.items()
    ]
    if as_json:
        write_json({"allowed": is_allowed, "mode": acls.mode, "decisions": rows})
    else:
        for need, (allowed, rule) in decisions.items():
            why = "no ACL allows it" if rule is None else f"by the ACL: {rule}"
            why = "without any ACL" if caller.is_trusted else why
            say(f"{'allowed' if allowed else 'refused'}: {need}, {why}")
        note(*remarks.on_user(user, credentials))
        if acls.mode is not Mode.ENFORCE:
            note(MODES[acls.mode])
    if not is_allowed:
        raise click.exceptions.Exit(FAILED)


@acl.command()
@click.option("--audit", is_flag=True, help="Only record what the ACLs would deny.")
@click.option(
    "--without-keys", is_flag=True, help="Accept that the ACLs apply only to Kafka and HTTP."
)
@cluster_command()
async def enable(engine: StreamingEngine, audit: bool, without_keys: bool) -> Output:
    """Only audit the ACLs, or enforce them again.

    A cluster with keys enforces them from the start. The command is rejected unless a user could
    still change the ACLs afterwards.

    \b
    Examples:
      aegis acl enable --audit
      aegis acl enable
    """
    mode = Mode.AUDIT if audit else Mode.ENFORCE
    await set_mode(engine.cluster, mode, engine.deadline(None), without_keys=without_keys)
    return {"mode": mode}, MODES[mode]


acl.add_command(audit_log.refusals)
acl.add_command(audit_log.log)


def plain_rule(rule: Rule) -> dict[str, Any]:
    fields = rule._asdict()
    return {"user": user_of(rule.principal), "resource": fields.pop("kind"), **fields}


def show_rules(rules: Iterable[Rule]) -> None:
    """Print a row for all operations on the same resource."""
    rows: dict[tuple[Any, ...], list[Operation]] = {}
    for rule in rules:
        name = rule.written_name
        where = (rule.kind, None if rule.kind is Kind.CLUSTER else name, rule.host)
        key = (user_of(rule.principal) or rule.principal, rule.effect, *where)
        rows.setdefault(key, []).append(rule.operation)
    tables.show(
        ["user", "effect", "operations", "resource", "name", "host"],
        [[*key[:2], tuple(operations), *key[2:]] for key, operations in rows.items()],
    )
