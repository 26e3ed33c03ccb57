"""`aegis user add | show | remove | list`."""

from __future__ import annotations

import functools
import sys
from codecs import BOM_UTF8
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.acl.commands import MODES, give_first_rights, plain_rule, show_rules
from aegis_cluster.cli.acl.options import preset_options
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import Output, cluster_command
from aegis_cluster.cli.output import tables
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.cli.security.quota_commands import plain_quota, show_quotas
from aegis_cluster.cli.security.token_commands import plain_token, show_tokens, token
from aegis_cluster.client.admin.acls import read_grants
from aegis_cluster.client.admin.users import purge_account, read_accounts
from aegis_cluster.limits import PASSWORD_BYTES_MAX
from aegis_cluster.logins.passwords import new_user
from aegis_cluster.security.acl.grants import Grant, in_force
from aegis_cluster.security.acl.model import ADMINISTER, ANONYMOUS, ANY
from aegis_cluster.wire.messages.quotas import DEFAULT
from aegis_cluster.wire.messages.users import RevokeKeys, name_fault

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.client.admin.users import Accounts, ClusterKey

_NO_USERS: Final = "There are no users; `aegis user add NAME` adds one."


@click.group()
def user() -> None:
    """Add, show and remove users, with their keys, passwords and tokens."""


user.add_command(token)


def _checked(context: click.Context, _argument: click.Parameter, name: str) -> str:
    if not context.resilient_parsing and (fault := name_fault(name)):
        raise click.BadParameter(fault)
    return name


def _password() -> bytes:
    """Ask the terminal for a password, or read the first line of standard input."""
    if sys.stdin is None:
        password = b""
    elif sys.stdin.isatty():
        typed = click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
        password = typed.encode()
    else:
        line = sys.stdin.buffer.readline(PASSWORD_BYTES_MAX + len(BOM_UTF8 + b"\r\n"))
        password = line.removeprefix(BOM_UTF8).removesuffix(b"\n").removesuffix(b"\r")
    if not 0 < len(password) <= PASSWORD_BYTES_MAX or b"\0" in password:
        raise click.UsageError(
            f"A password has 1 to {PASSWORD_BYTES_MAX} bytes, and no zero byte. Type it, or give it"
            " as the first line of standard input."
        )
    return password


def _with_password(command: Callable[..., None]) -> Callable[..., None]:
    """Read the password before the command connects: typing would block its event loop."""

    @functools.wraps(command)
    def asking(**arguments: Any) -> None:
        command(password=_password(), **arguments)

    return asking


@user.command()
@click.argument("name", callback=_checked)
@click.option("--replace", is_flag=True, help="If the user exists, change its password.")
@preset_options
@_with_password
@cluster_command()
async def add(
    engine: StreamingEngine, name: str, replace: bool, password: bytes, grants: list[Grant]
) -> Output:
    """Add the user NAME. The password is typed, or is the first line of standard input.

    In a cluster with keys, a new user may do only what its presets allow.

    \b
    Examples:
      aegis user add ann --admin
      aegis user add billing --consumer --topic orders --group billing
      aegis user add billing --replace < new-password.txt
    """
    account = new_user(name, password)
    await engine.cluster.set_user(account, engine.deadline(None), replace=replace)
    note(*await give_first_rights(engine, name, grants))
    return {"user": name}, f"{name} can authenticate with this password"


@user.command()
@click.argument("name", callback=_checked)
@cluster_command()
async def show(engine: StreamingEngine, name: str) -> Output:
    """Show the keys, password, tokens, ACLs and quotas of the user NAME.

    \b
    Example:
      aegis user show billing
    """
    accounts = await read_accounts(engine.cluster, engine.deadline(None))
    if name not in accounts.by_name and name != ANONYMOUS:
        raise _no_user(name, accounts.unknown)
    account = accounts.of(name)
    grants = await read_grants(engine.cluster, name, engine.deadline(None))
    presets = [
        str(grant) for grant in sorted(in_force(grants, {*account.rules})) if grant.is_preset
    ]
    tokens = list(map(plain_token, account.tokens))
    rules = account.rules + accounts.of(ANY).rules
    quotas = account.quotas + accounts.of(DEFAULT).quotas

    def print_result() -> None:
        say(f"User {name} has {'a' if account.has_password else 'no'} password.")
        sections: list[tuple[str, list[Any], Callable[[Any], None]]] = [
            ("Keys", account.keys, _show_keys),
            ("Tokens", tokens, show_tokens),
            ("Presets", presets, lambda lines: say(*lines)),
            ("ACLs", rules, show_rules),
            ("Quotas", quotas, show_quotas),
        ]
        for title, rows, show_rows in sections:
            is_unknown = any(title.lower() in each.lower().split() for each in accounts.unknown)
            say("", f"{title}:" if rows else f"{title}: {'unknown' if is_unknown else 'none'}")
            if rows:
                show_rows(rows)
        note(MODES[accounts.mode], *accounts.unknown)

    return {
        "user": name,
        "has_password": account.has_password,
        "keys": [key._asdict() for key in account.keys],
        "tokens": tokens,
        "presets": presets,
        "acls": list(map(plain_rule, rules)),
        "quotas": list(map(plain_quota, quotas)),
        "mode": accounts.mode,
        "unknown": accounts.unknown,
    }, print_result


def _show_keys(keys: list[ClusterKey]) -> None:
    rows = [[key.file, key.public, key.state, key.nodes] for key in keys]
    tables.show(["file", "public key", "state", "nodes"], rows)
    note(*(key.warning for key in keys if key.warning))


def _no_user(name: str, remarks: list[str]) -> CommandFailed:
    text = f"There is no user {name!r}. `aegis user list --all` shows all."
    return CommandFailed(" ".join([text, *remarks]))


@user.command()
@click.argument("name", callback=_checked)
@click.option("--purge", is_flag=True, help="Also remove its ACLs and quotas.")
@click.option("--keep-keys", is_flag=True, help="Do not revoke its keys.")
@cluster_command()
async def remove(engine: StreamingEngine, name: str, purge: bool, keep_keys: bool) -> Output:
    """End all access of the user NAME, by key, password or token, within a few seconds.

    \b
    Example:
      aegis user remove billing --purge
    """
    cluster = engine.cluster
    await cluster.check_acls([ADMINISTER], engine.deadline(None))
    accounts = await read_accounts(cluster, engine.deadline(None))
    account = accounts.of(name)
    deadline = engine.deadline(None)
    revokes = not keep_keys
    revoked = sorted({key.public for key in account.keys if revokes and key.state == "active"})
    left = [key for key in account.keys if key.state != "revoked" and key.public not in revoked]
    warnings = [*map(_still_works, left), *accounts.unknown]
    has_settings = bool(account.rules or account.quotas)
    if has_settings and not purge:
        warnings.append(
            "Its ACLs and quotas stay for a new user of this name; --purge removes them."
        )
    if not (revoked or account.has_password or (purge and has_settings)):
        raise CommandFailed(" ".join(warnings)) if left else _no_user(name, warnings)
    if revoked:
        done = await cluster.ask_controller(RevokeKeys(name, revoked), deadline)
        await cluster.await_propagation(done.index, deadline)
    if account.has_password:
        await cluster.remove_user(name, deadline)
    if purge:
        await purge_account(cluster, name, account, deadline)

    def print_result() -> None:
        say(f"removed {name}", *(f"revoked its key {key}" for key in revoked))
        note(*warnings)

    return {
        "user": name,
        "removed": True,
        "revoked_keys": revoked,
        "warnings": warnings,
    }, print_result


def _still_works(key: ClusterKey) -> str:
    if key.state == "gateway":
        return f"Its key in {key.file!r} still works, because the nodes' gateways use it."
    return f"Its key still works until you delete {key.file!r} on {', '.join(key.nodes)}."


@user.command("list")
@click.option("--all", "everybody", is_flag=True, help="Also those with only keys, ACLs or quotas.")
@cluster_command()
async def list_command(engine: StreamingEngine, everybody: bool) -> Output:
    """List the users that have a password, or all users.

    \b
    Example:
      aegis user list --all
    """
    if everybody:
        return _listed(await read_accounts(engine.cluster, engine.deadline(None)))
    users = await engine.cluster.users(None, engine.deadline(None))
    has_keys = engine.cluster.has_keys

    def print_result() -> None:
        say(*(user.name for user in users))
        if has_keys:
            note("`aegis user list --all` also shows the users with only a key.")
        elif not users:
            note(_NO_USERS)

    return [{"user": user.name} for user in users], print_result


def _listed(accounts: Accounts) -> Output:
    named = {
        name: each for name, each in sorted(accounts.by_name.items()) if name not in (ANY, DEFAULT)
    }
    rows = [
        {
            "user": name,
            "keys": tuple(key.file for key in each.keys if key.state != "revoked"),
            "has_password": each.has_password,
            "tokens": len(each.tokens),
            "acls": len(each.rules),
            "quotas": len(each.quotas),
        }
        for name, each in named.items()
    ]
    note(
        *accounts.unknown,
        *(key.warning for named_user in named.values() for key in named_user.keys if key.warning),
    )
    columns = ["user", "keys", "password", "tokens", "ACLs", "quotas"]
    return rows, lambda: tables.show(columns, [[*row.values()] for row in rows], empty=_NO_USERS)
