"""Common parts of commands that use a cluster: options, the connection and the output.

Such a command is a coroutine function under `@cluster_command()`: it gets the open engine
and returns its `Output`, as a value for `--json` and as text for people.
"""

from __future__ import annotations

import asyncio
import functools
import os
import signal
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from aegis_cluster.basics.project import (
    has_node_files,
    is_nodes_directory,
    project_directory,
)
from aegis_cluster.basics.quantities import duration_ms, number_from_text, parse_size
from aegis_cluster.cli import interrupts
from aegis_cluster.cli.output.terminal import say, write_json
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.config import control_endpoint, load_streaming_config
from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.host import system
from aegis_cluster.monitoring.explain.findings import join_names
from aegis_cluster.node.directory.identity import IDENTITY_NAME
from aegis_cluster.node.local_cluster.discovery import (
    LocalAddresses,
    cluster_here,
    embedded_engines,
)
from aegis_cluster.node.local_cluster.node_files import load_nodes
from aegis_cluster.node_config import peers_in
from aegis_cluster.security.secret import configured_links

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.config import StreamingConfig
    from aegis_cluster.security.keys import LinkKeys

_USUAL_TIMEOUT: Final = "30s"
BOOTSTRAP_VARIABLE = "AEGIS_BOOTSTRAP"
_SECURITY: Final = "aegis_cluster.security"

Command = TypeVar("Command", bound=Callable[..., Any])
Output = tuple[Any, str | list[str] | Callable[[], None]]
"""The result of a command: a value for `--json`, and for people one line, several, or a function
that prints them."""


def prints_result(command: Callable[..., Output]) -> Callable[..., None]:
    """Give a command `--json`, and print what it returns."""

    @functools.wraps(command)
    def printing(*, as_json: bool, **arguments: Any) -> None:
        print_output(command(**arguments), as_json=as_json)

    return json_option(printing)


def print_output(output: Output, *, as_json: bool) -> None:
    value, text = output
    if as_json:
        write_json(value, default=datetime.isoformat)
    elif callable(text):
        text()
    else:
        say(*([text] if isinstance(text, str) else text))


def cluster_command(
    timeout: str = _USUAL_TIMEOUT, *, with_engine: bool = True, with_json: bool = True
) -> Callable[[Callable[..., Coroutine[Any, Any, Any]]], Callable[..., None]]:
    """Make a command of a coroutine function: `--bootstrap`, keys, `--timeout` and `--json`.

    with_engine: the open engine is its first argument.
    with_json: it returns `Output`, which is printed after the engine is closed; a command without
        this prints by itself.
    """

    def decorate(work: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., None]:
        @functools.wraps(work)
        def command(*, bootstrap: str | None, timeout_ms: int, **arguments: Any) -> Any:
            async def connected() -> Any:
                async with connect(bootstrap, timeout_ms / 1000) as engine:
                    return await work(engine, **arguments)

            return asyncio.run(connected() if with_engine else work(**arguments))

        printed = prints_result(command) if with_json else command
        return bootstrap_option(timeout_option(timeout)(printed))

    return decorate


def duration(_context: click.Context, _option: click.Parameter, value: str) -> int:
    """Convert an option's "30s" or "30" to milliseconds."""
    try:
        return duration_ms(number_from_text(value))
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


def byte_rate(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    """Convert an option's "1MB/s" or "1MB" to bytes per second."""
    try:
        return None if text is None else parse_size(text.removesuffix("/s"))
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


def as_seconds(
    _context: click.Context, _option: click.Parameter, value: str | None
) -> Seconds | None:
    """Pass an option's duration on to a call that checks it."""
    return None if value is None else number_from_text(value)


def _request_timeout(context: click.Context, option: click.Parameter, value: str) -> int:
    """Without the option, the setting `request_timeout` counts."""
    if context.get_parameter_source("timeout_ms") is click.core.ParameterSource.DEFAULT:
        with suppress(ConfigError):  # the command reports it when it connects
            return load_streaming_config().request_timeout_ms
    return duration(context, option, value)


def timeout_option(default: str = _USUAL_TIMEOUT) -> Callable[[Command], Command]:
    """Give a command the option `--timeout`, as milliseconds in `timeout_ms`."""
    return click.option(
        "--timeout",
        "timeout_ms",
        callback=_request_timeout if default == _USUAL_TIMEOUT else duration,
        metavar="DURATION",
        default=default,
        help="How long to try before giving up.",
    )


def json_option[Command: Callable[..., Any]](command: Command) -> Command:
    """Give a command the option `--json`, as `as_json`."""
    return click.option("--json", "as_json", is_flag=True, help="Print JSON, for scripts.")(command)


def bootstrap_option[Command: Callable[..., Any]](command: Command) -> Command:
    """Give a command `--bootstrap`. Its default is the environment, then the project's file, then
    the project's nodes.

    The command also gets `--secret-file`, `--client-key` and `--server-keys`, which reach
    `settings` through the click context.
    """
    command = secret_option(command)
    command = _security_option(
        "--server-keys",
        "servers",
        help="The nodes' public keys: a directory of .pub files, or one of them.  "
        "[env: AEGIS_STREAMING__SECURITY__SERVERS]",
    )(command)
    command = _security_option(
        "--client-key",
        "key",
        help="Connect with this key pair, a .key file.  [env: AEGIS_STREAMING__SECURITY__KEY]",
    )(command)
    return click.option(
        "--bootstrap",
        envvar=BOOTSTRAP_VARIABLE,
        callback=_or_project_place,
        metavar="ADDRESSES",
        help="Addresses of nodes, such as tcp://127.0.0.1:7101, separated by commas. Or the"
        " directory of an application, unless that has it open without `shared=True`."
        f"  [env: {BOOTSTRAP_VARIABLE}; default: as in aegis.toml, ./nodes or AEGIS_PEERS]",
    )(command)


def _or_project_place(_context: click.Context, _option: click.Parameter, given: Any) -> Any:
    """The project's nodes need no value; see `resolve_cluster`."""
    place = None if given else _project_place()
    is_nodes = isinstance(place, Path) and is_nodes_directory(place)
    return given if place is None or is_nodes else str(place)


def _project_place() -> Path | str | None:
    with suppress(ConfigError):  # the command reports it when it connects
        return load_streaming_config().bootstrap
    return None


def secret_option[Command: Callable[..., Any]](command: Command) -> Command:
    """Give a command `--secret-file`, which reaches `settings`."""
    text = "A file with the cluster's secret.  [env: AEGIS_SECRET_FILE, or AEGIS_SECRET]"
    return _security_option("--secret-file", "secret_file", help=text)(command)


def _security_option(flag: str, key: str, help: str) -> Callable[[Command], Command]:
    def keep(context: click.Context, _option: click.Parameter, value: Path | None) -> None:
        if value is not None:
            arguments = context.meta.setdefault(_SECURITY, {})
            arguments[f"streaming.security.{key}"] = value.absolute()

    return click.option(
        flag,
        type=UserPath(path_type=Path),
        callback=keep,
        expose_value=False,
        metavar="PATH",
        help=help,
    )


def settings() -> StreamingConfig:
    """The `[streaming]` settings from `aegis.toml`, the environment, and the options of the
    command."""
    context = click.get_current_context(silent=True)
    arguments = {} if context is None else context.meta.get(_SECURITY, {})
    return load_streaming_config(arguments=arguments)


def connection_variables(bootstrap: str | None) -> dict[str, str]:
    """The variables of the environment that stand for the running command's address and keys."""
    given = click.get_current_context().meta.get(_SECURITY, {})
    variables = {f"AEGIS_{name.upper().replace('.', '__')}": str(given[name]) for name in given}
    if (directory := _directory_in(bootstrap)) is not None:  # a task may change its directory
        bootstrap = os.path.abspath(directory)
    return variables | ({BOOTSTRAP_VARIABLE: bootstrap} if bootstrap else {})


def _insecure_here() -> bool:
    """Whether the nodes of this directory may be reached without keys over a network."""
    try:
        return any(node.config.insecure for node in load_nodes(project_directory()))
    except ConfigError:
        return False


def has_nodes_here() -> bool:
    return has_node_files(project_directory())


def resolve_cluster(bootstrap: str | None) -> LocalAddresses:
    """The cluster at this address; without one, the cluster of this directory and no other."""
    if bootstrap:
        return LocalAddresses(bootstrap, "")
    if (peers := peers_in(os.environ)) and not has_nodes_here():
        return LocalAddresses(",".join(control_endpoint(*peer) for peer in peers), "")
    if has_nodes_here():
        return cluster_here(project_directory())
    if folders := [f"./{folder.name}" for folder in embedded_engines(project_directory())]:
        raise ConfigError(
            f"There is no cluster here, but data of an application in {join_names(folders)}. After"
            f" `aegis init {folders[0]}`, all commands use it. `aegis cluster up --from"
            f" {folders[0]}` makes a cluster of it."
        )
    raise ConfigError(
        "Nothing says where the data is. Run `aegis init` in your project's directory, or name the"
        " nodes of a cluster with --bootstrap."
    )


def _directory_in(bootstrap: str | None) -> Path | None:
    """The directory that this names in place of nodes. Raises `ConfigError` for one without data,
    unless the running command may create it."""
    from aegis_cluster.client.location import locate, require_data

    if not bootstrap:
        return None
    path = Path(os.path.expanduser(bootstrap.strip()))
    if os.path.exists(path / IDENTITY_NAME):
        return path
    if path == _project_place():
        require_data(path)
    if os.path.isdir(path) and any(path.glob("node-*.toml")):
        raise ConfigError(
            f"The directory {bootstrap!r} has the files of a cluster's nodes. Run the command in"
            " the directory above it without --bootstrap, or name the nodes by host and port."
        )
    if _may_create(bootstrap):
        with suppress(ConfigError):
            return path if isinstance(locate(bootstrap.strip(), None), Path) else None
    if ":" not in bootstrap and ("/" in bootstrap or os.path.isdir(path)):
        why = "holds no engine's data" if os.path.exists(path) else "does not exist"
        raise ConfigError(
            f"The directory {bootstrap!r} {why}. Check the path, or name nodes by host and port,"
            " such as tcp://127.0.0.1:7101."
        )
    return None


def _may_create(bootstrap: str) -> bool:
    """The variable means what it does to `connect`, but a typed option may be mistyped. An empty
    directory must never pass for a good backup or a healthy cluster."""
    words: list[str] = []
    context = click.get_current_context(silent=True)
    while context is not None and context.parent is not None:
        words.insert(0, context.info_name or "")
        context = context.parent
    if bootstrap == os.environ.get(BOOTSTRAP_VARIABLE):
        return {"backup", "cluster", "node", "doctor"}.isdisjoint(words)
    return " ".join(words) in ("topic create", "worker", "ui", "cdc run", "stream run", "view run")


def require_nodes(bootstrap: str | None) -> None:
    """Raise `Misuse` for a directory, in a command that is about several nodes."""
    if _directory_in(bootstrap) is not None:
        raise Misuse(
            f"{bootstrap} is the directory of an application, and this command needs a cluster."
            f" `aegis cluster up --from {bootstrap}` makes one of it, with all its data."
        )


def connect(bootstrap: str | None, timeout: float) -> StreamingEngine:
    """The engine of the cluster. `async with` opens it, and waits for `timeout` at most."""
    with interrupts.deferred():
        from aegis_cluster import StreamingEngine
        from aegis_cluster.client.connection.cluster import addresses_of

    config = settings()
    if (directory := _directory_in(bootstrap)) is not None:
        return StreamingEngine.open(directory, request_timeout=timeout, config=config, shared=True)
    if bootstrap is None and _insecure_here():
        config = replace(config, security=replace(config.security, insecure=True))
    meant = resolve_cluster(bootstrap)
    return StreamingEngine.connect(
        addresses_of(meant.addresses),
        request_timeout=timeout,
        config=config,
        cluster_id=meant.cluster_id or None,
    )


async def until_stopped() -> None:
    """Wait for Ctrl-C or SIGTERM. A shell lets background processes ignore SIGINT, which is
    respected."""
    stop = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        if signal.getsignal(number) is not signal.SIG_IGN:
            system.on_signal(asyncio.get_running_loop(), number, stop.set)
    await stop.wait()


def empty_list_message(engine: StreamingEngine, what: str, advice: str = "") -> str:
    """The sentence for an empty list, which ACLs may have emptied."""
    seen = " that this user may see" if engine.cluster.metadata.has_acls else ""
    return f"There are no {what}{seen}{advice and '; '}{advice}."


# Requests to nodes that need no engine


async def status_now() -> dict[str, Any]:
    """The status of the cluster that the running command uses, as its nodes see it, in the shape of
    `aegis cluster status --json`."""
    from aegis_cluster.client.admin.status import cluster_status

    return await send_request(cluster_status)


def cluster_status(bootstrap: str | None, timeout: float) -> dict[str, Any]:
    """The status of a cluster, for callers without an event loop."""
    from aegis_cluster.client.admin.status import cluster_status

    return asyncio.run(_ask(cluster_status, bootstrap, timeout))


async def send_request[Result](ask: Callable[..., Coroutine[Any, Any, Result]]) -> Result:
    """Send a request to the nodes of the cluster that the running command uses."""
    given = click.get_current_context().params
    return await _ask(ask, given["bootstrap"], given["timeout_ms"] / 1000)


async def ask_here[Result](
    ask: Callable[..., Coroutine[Any, Any, Result]], timeout: float
) -> Result:
    """Send a request to the nodes of this directory, whatever the environment names."""
    return await _ask(ask, None, timeout)


async def _ask[Result](
    ask: Callable[..., Coroutine[Any, Any, Result]], bootstrap: str | None, timeout: float
) -> Result:
    if (directory := _directory_in(bootstrap)) is not None:
        async with connect(bootstrap, timeout) as engine:
            return await ask(str(directory), timeout, client=engine.cluster)
    config = settings()
    addresses, cluster_id = resolve_cluster(bootstrap)
    return await ask(
        addresses,
        timeout,
        keys=configured_links(config),
        insecure=config.security.insecure or _insecure_here(),
        cluster_id=cluster_id,
    )


def step_down(
    endpoint: str, timeout: float, keys: LinkKeys | None = None, cluster_id: str = ""
) -> None:
    """Ask the shard at this endpoint to transfer its leaderships."""
    from aegis_cluster.client.admin.status import step_down as ask

    # A supervisor only asks its own shards; the node's file was checked when it started.
    asyncio.run(ask(endpoint, timeout, keys=keys, insecure=keys is None, cluster_id=cluster_id))
