"""`aegis keys secret | issue | new | show`: secrets, credentials and key pairs."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from aegis_cluster.cli.acl.commands import give_first_rights
from aegis_cluster.cli.acl.options import preset_options
from aegis_cluster.cli.connection import (
    Output,
    cluster_command,
    prints_result,
    secret_option,
    settings,
)
from aegis_cluster.cli.output.terminal import note, write
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.errors import ConfigError
from aegis_cluster.security.keys import load_pair, new_pair, write_new_pair, write_private
from aegis_cluster.security.secret import configured_links, credential_of, new_secret, read_secrets
from aegis_cluster.wire.messages.users import IssueKey

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.security.acl.grants import Grant


def _unused(_context: click.Context, _option: click.Parameter, file: Path | None) -> Path | None:
    if file is not None and os.path.lexists(file):
        raise ConfigError(f"{file} exists and is left as it is. Choose another file.")
    return file


_out_option = click.option(
    "--out",
    type=UserPath(dir_okay=False, path_type=Path),
    callback=_unused,
    help="Write it to this new file, which only you can read, instead of printing it.",
)


@click.group()
def keys() -> None:
    """Create secrets, credentials and key pairs, which authenticate nodes and clients."""


def _given_out(value: dict[str, str], field: str, out: Path | None) -> Output:
    """Print the field of a value that is secret, or write it to a file."""
    if out is None:
        return value, partial(write, value[field])
    write_private(out, f"{value.pop(field)}\n")
    return value | {"file": str(out)}, f"wrote the {field} to {out}"


@keys.command("secret")
@click.option(
    "--rotate",
    is_flag=True,
    help="Make the successor of the present secret, with which credentials stay valid.",
)
@secret_option
@_out_option
@prints_result
def secret_command(rotate: bool, out: Path | None) -> Output:
    """Create a secret for all nodes of a cluster. Whoever has it administers the cluster.

    \b
    Examples:
      aegis keys secret --out secret
      aegis keys secret --rotate --secret-file secret
    """
    present = None
    if rotate:
        given = settings().security
        present = next(iter(read_secrets(given.secret, given.secret_file)), None)
        if present is None:
            raise click.UsageError("--rotate needs the present secret: give --secret-file.")
    return _given_out({"secret": new_secret(present)}, "secret", out)


@keys.command()
@click.argument("name")
@_out_option
@preset_options
@cluster_command()
async def issue(
    engine: StreamingEngine, name: str, out: Path | None, grants: list[Grant]
) -> Output:
    """Create a credential with which an application connects as the user NAME.

    The application gets it as AEGIS_CREDENTIAL, or its file as AEGIS_CREDENTIAL_FILE. It is shown
    only once. `aegis user remove NAME` revokes it. A new user may do only what its presets allow.

    \b
    Examples:
      aegis keys issue shop --producer --topic orders --out shop.credential
      aegis keys issue billing --consumer --topic orders --group billing
    """
    pair = new_pair(name)
    links = configured_links(settings())
    if links is None or not engine.cluster.has_keys:
        raise ConfigError("This cluster has no keys, so its clients need no credential.")
    deadline = engine.deadline(None)
    done = await engine.cluster.ask_controller(IssueKey(name, pair.public), deadline)
    await engine.cluster.await_propagation(done.index, deadline)
    note(*await give_first_rights(engine, name, grants))
    created = {
        "name": name,
        "public": pair.public,
        "credential": credential_of(pair, links.servers),
    }
    return _given_out(created, "credential", out)


@keys.command()
@click.argument("name")
@click.option(
    "--out",
    type=UserPath(file_okay=False, path_type=Path),
    default=Path("."),
    show_default=False,
    help="The directory for both files; it is created if needed.  [default: this one]",
)
@prints_result
def new(name: str, out: Path) -> Output:
    """Create a key pair: NAME.key is secret, NAME.pub is for others.

    Only you can read the secret file; keep it on this machine. Existing files are never
    overwritten.

    \b
    Examples:
      aegis keys new node-1 --out keys
      aegis keys new billing --json
    """
    pair = new_pair(name)
    secret, public = write_new_pair(pair, out)
    created = {"name": name, "public": pair.public, "key": str(secret), "pub": str(public)}
    return created, [
        f"{secret}  the secret key of {name}; keep it here",
        f"{public}  the public key; copy it to everyone who shall accept {name}",
    ]


@keys.command()
@click.argument("key_file", type=UserPath(dir_okay=False, path_type=Path))
@prints_result
def show(key_file: Path) -> Output:
    """Print the public half of KEY_FILE, in the form of a .pub file.

    \b
    Example:
      aegis keys show node-1.key > node-1.pub
    """
    pair = load_pair(key_file)
    return {"name": pair.name, "public": pair.public}, partial(
        write, *pair.public_file().splitlines()
    )
