"""Turns the options of `aegis acl` into resources and rules."""

from __future__ import annotations

import functools
import ipaddress
import re
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.security.acl import sets
from aegis_cluster.security.acl.grants import Grant, by_rule, flag_of
from aegis_cluster.security.acl.model import (
    ANY,
    CLUSTER_NAME,
    Kind,
    Operation,
    Permission,
    Rule,
    check_rule,
    plain_host,
)
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    Command = Callable[..., Any]
    Resources = dict[Kind, tuple[str, ...]]

_NAMED: Final = {
    Kind.TOPIC: "A topic; `orders*` is a prefix, `*` stands for all.",
    Kind.GROUP: "A consumer group, or a lease.",
    Kind.TRANSACTIONAL_ID: "A transactional id.",
    Kind.QUEUE: "A queue, on any topic.",
    Kind.SUBJECT: "A subject of the schema registry.",
}
_FURTHER: Final = ("output", "dead_letter")
_TOPIC: Final = re.compile(r"[\w.+-]*", re.ASCII)
_ANY_RESOURCE: Final = "--topic, --group, --transactional-id, --queue, --subject or --cluster"


def user_name(_context: click.Context, _option: click.Parameter, name: str | None) -> str | None:
    """Accept a user's name, also as Kafka's tools write it."""
    name = name and name.removeprefix("User:")
    if name is not None and name != ANY and (ANY in name or not name or not name.isprintable()):
        raise click.BadParameter("give the name of one user, or '*' for all")
    return name


def address(_context: click.Context, _option: click.Parameter, host: str | None) -> str | None:
    if host is None or host == ANY:
        return host
    try:
        ipaddress.ip_address(host)
    except ValueError:
        raise click.BadParameter("give one IP address; names and ranges never match") from None
    return plain_host(host)


def operations(
    _context: click.Context, _option: click.Parameter, given: Sequence[str]
) -> list[Operation]:
    known = {name.replace("_", ""): name for name in Operation}
    words = [word.strip() for text in given for word in text.split(",")]
    try:
        return [known[word.lower().replace("-", "").replace("_", "")] for word in words]
    except KeyError as error:
        usual = dict.fromkeys(name for names in sets.OPERATIONS.values() for name in names)
        raise click.BadParameter(f"{error} is none of {', '.join(usual)}") from None


def resource_options(command: Command) -> Command:
    """Give a command an option for each kind of resource, as the argument `resources`."""

    @functools.wraps(command)
    def collecting(*, cluster: bool, **arguments: Any) -> Any:
        named = {kind: arguments.pop(kind.value) for kind in _NAMED}
        named[Kind.CLUSTER] = (CLUSTER_NAME,) * cluster
        return command(
            resources={kind: names for kind, names in named.items() if names}, **arguments
        )

    decorated = click.option("--cluster", is_flag=True, help="The cluster itself.")(collecting)
    for kind, text in reversed(_NAMED.items()):
        decorated = click.option(flag_of(kind), multiple=True, metavar="NAME", help=text)(decorated)
    return decorated


_PRESET_OPTIONS: Final = (
    *(
        click.option(flag_of(role), metavar=preset.metavar, help=f"Preset: {preset.help}.")
        if preset.metavar
        else click.option(flag_of(role), is_flag=True, help=f"Preset: {preset.help}.")
        for role, preset in sets.PRESETS.items()
    ),
    click.option(
        "--output", multiple=True, metavar="TOPIC", help="Where a processor or connector writes."
    ),
    click.option(
        "--dead-letter",
        multiple=True,
        metavar="TOPIC",
        help="The topic for a preset's dead letters.",
    ),
)


def rule_options(command: Command) -> Command:
    """Give a command the options that describe ACLs, as the arguments `user` and `grants`."""

    @functools.wraps(command)
    def collecting(
        *, user: str, host: str, allow: list[Operation], deny: list[Operation], **arguments: Any
    ) -> Any:
        resources = arguments.pop("resources")
        if _has_presets(arguments) and (allow or deny):
            raise click.UsageError("Give either a preset, or --allow and --deny.")
        if presets := _take_presets(user, host, resources, arguments):
            grants = presets
        elif arguments.get("everything") and not (allow or deny or resources):
            grants = []
        elif allow or deny:
            grants = [
                Grant(user, effect, str(operation), ((str(kind), name),), host)
                for effect, wanted in (("allow", allow), ("deny", deny))
                for operation, kind, name in needs_of(wanted, resources)
            ]
        else:
            raise click.UsageError("Say what: --allow read, or a preset such as --producer.")
        for rule in by_rule(grants):
            _check(rule)
        return command(user=user, grants=grants, **arguments)

    decorated: Command = collecting
    for option in reversed(_PRESET_OPTIONS):
        decorated = option(decorated)
    decorated = click.option(
        "--host",
        default=ANY,
        callback=address,
        metavar="ADDRESS",
        help="Only from this IP address.",
    )(decorated)
    decorated = resource_options(decorated)
    for flag, text in (
        ("--deny", "The same, to deny them. That wins over every ACL that allows."),
        ("--allow", "Operations to allow, such as read,write or all."),
    ):
        option = click.option(flag, multiple=True, callback=operations, metavar="LIST", help=text)
        decorated = option(decorated)
    return click.option(
        "--user",
        required=True,
        callback=user_name,
        metavar="NAME",
        help="The user, or '*' for all users.",
    )(decorated)


def preset_options(command: Command) -> Command:
    """Give a command that creates the user `name` the presets, as the argument `grants`."""

    @functools.wraps(command)
    def collecting(*, name: str, resources: Resources, **arguments: Any) -> Any:
        grants = _take_presets(name, ANY, resources, arguments)
        if resources and not grants:
            raise click.UsageError("Name a preset for these resources, such as --consumer.")
        if grants and ANY in name:
            raise click.UsageError("A preset cannot be given to a name with `*`.")
        for rule in by_rule(grants):
            _check(rule)
        return command(name=name, grants=grants, **arguments)

    decorated = resource_options(collecting)
    for option in reversed(_PRESET_OPTIONS):
        decorated = option(decorated)
    return decorated


def _has_presets(arguments: dict[str, Any]) -> bool:
    return any(arguments[name] not in (None, False, ()) for name in (*sets.PRESETS, *_FURTHER))


def _take_presets(
    user: str, host: str, resources: Resources, arguments: dict[str, Any]
) -> list[Grant]:
    """Remove the options of presets from a command's arguments, and return their grants."""
    roles = {
        role: value for role in sets.PRESETS if (value := arguments.pop(role)) not in (None, False)
    }
    further = {name: names for name in _FURTHER if (names := arguments.pop(name))}
    named = {str(kind): names for kind, names in resources.items()} | further
    return _presets(user, host, roles, named) if roles or further else []


def needs_of(wanted: Sequence[Operation], resources: Resources) -> list[Permission]:
    """Return each operation on each resource. Raises `UsageError` for one without a meaning."""
    if not resources:
        raise click.UsageError(f"Name a resource: {_ANY_RESOURCE}.")
    for kind in resources:
        for operation in wanted:
            if operation not in sets.OPERATIONS[kind]:
                raise click.UsageError(
                    f"No request needs {operation} on a {kind.replace('_', ' ')}, so such an ACL"
                    f" would have no effect. There are: {', '.join(sets.OPERATIONS[kind])}."
                )
    return [
        Permission(operation, kind, name)
        for kind, names in resources.items()
        for name in names
        for operation in wanted
    ]


def _presets(
    user: str, host: str, roles: dict[str, Any], named: dict[str, tuple[str, ...]]
) -> list[Grant]:
    """Return a grant for each role and topic, so that topics can be removed one by one."""
    grants = []
    for role, given in roles.items():
        preset = sets.PRESETS[role]
        value = "" if given is True else given
        if role in ("processor", "connector") and not is_topic_name(value):
            raise click.UsageError(f"{value!r} is not the name of one application or feed.")
        if "topic" in preset.resources and "topic" not in named and not value:
            raise click.UsageError("Name the topics of this preset, with --topic.")
        used = {(option, name) for option in preset.resources for name in named.get(option, ())}
        topics = {each for each in used if each[0] == "topic"}
        parts = [used - topics | {topic} for topic in sorted(topics)] or [used]
        grants += [Grant(user, role, value, tuple(sorted(part)), host) for part in parts]
    for option in named:
        if not any(option in sets.PRESETS[role].resources for role in roles):
            raise click.UsageError(
                f"{flag_of(option)} is no part of the given presets. Add such a permission with a"
                " command of its own."
            )
    return grants


def _check(rule: Rule) -> None:
    name = rule.name
    if name != name.encode(errors="replace").decode():
        raise click.UsageError(f"{rule.written_name!r} is not text in UTF-8.")
    if name != ANY and (ANY in name or (rule.kind is Kind.TOPIC and not _TOPIC.fullmatch(name))):
        raise click.UsageError(
            f"{rule.written_name!r} would match nothing. Give a name, a prefix such as 'orders*',"
            " or '*'; for several, repeat the option."
        )
    check_rule(rule)
