"""The root command, and how every command ends: with an exit code and a sentence.

0: done. 1: failed, and standard error says why. 2: wrong arguments or settings. 130: Ctrl-C.
AEGIS_DEBUG=1 adds the traceback of an error.
"""

from __future__ import annotations

import errno
import importlib
import logging
import os
import sys
from collections.abc import Sequence
from typing import Any, Final

import click

from aegis_cluster import versions
from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.basics.text.printable import escape_controls, escape_controls_in_lines
from aegis_cluster.cli import interrupts
from aegis_cluster.cli.output.terminal import (
    MessageFormat,
    escape_unwritable,
    note,
    say,
    terminal_width,
    wrapped,
    write,
)
from aegis_cluster.errors import AegisError, ConfigError, InvariantBroken, Misuse
from aegis_cluster.host.build import build_name

FAILED: Final = 1
WRONG_USAGE: Final = 2
INTERRUPTED: Final = 130
DEBUG_VARIABLE: Final = "AEGIS_DEBUG"
PROGRAM: Final = "aegis"
_EXTRAS: Final = {
    **dict.fromkeys(("duckdb", "numpy", "pyarrow", "sqlglot"), "sql"),
    **dict.fromkeys(("confluent_kafka", "javaproperties"), "kafka"),
    "watchfiles": "reload",
}
"""The extra that has each library."""


class CommandFailed(click.ClickException):
    """The command ends with exit code 1 and this sentence."""

    exit_code = FAILED


class OutputClosed(Exception):
    """The reader of our output has closed it, as `| head` does; that is not a failure."""


class LazyGroup(click.Group):
    """A group whose commands are imported only when they run, so that `--help` is quick too."""

    def __init__(self, name: str, lazy: dict[str, tuple[str, str]], **kwargs: Any) -> None:
        names = {command: click.Command(command) for command in lazy}  # to suggest one
        super().__init__(name, names, **kwargs)
        self.lazy = lazy
        """By name: where the command is, and the first sentence of its help."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.lazy)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self.lazy:
            return None
        module, variable = self.lazy[cmd_name][0].split(":")
        with interrupts.deferred():
            command = getattr(importlib.import_module(f"aegis_cluster.cli.{module}"), variable)
        assert isinstance(command, click.Command)
        for inner in getattr(command, "commands", {}).values():
            inner.short_help = inner.get_short_help_str(sys.maxsize)  # or click cuts the sentence
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(len(name) for section in SECTIONS.values() for name in section)
        for heading, section in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl(
                    [(name.ljust(width), text) for name, (_, text) in section.items()]
                )

    def invoke(self, ctx: click.Context) -> Any:
        # Here, because further up click itself would turn it into a failure.
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()
        except BrokenPipeError as error:
            raise OutputClosed from error
        return result


SECTIONS: Final = {
    "Get started": {
        "init": (
            "init:init",
            "Make this directory a project with its own data.",
        ),
        "cluster": (
            "nodes.cluster_commands:cluster",
            "Start, stop and inspect the cluster of this directory.",
        ),
        "kafka": (
            "nodes.kafka_commands:kafka",
            "Run a broker for Kafka clients, or migrate from Kafka.",
        ),
        "topic": (
            "topics.topic_commands:topic",
            "Create, list, describe, alter and delete topics.",
        ),
        "publish": ("topics.publish:publish", "Publish the rows of a file to a topic."),
        "consume": ("topics.consume:consume", "Print the messages of a topic."),
        "ui": ("ui:ui", "Open the dashboard in a browser."),
    },
    "Read and query": {
        "find": ("topics.find:find", "Search the stored messages of a topic."),
        "sql": ("sql:sql", "Query topics with SQL."),
        "consumer": (
            "consumers.consumer_commands:consumer",
            "List consumers of all kinds, and forget retired ones.",
        ),
        "group": (
            "consumers.group_commands:group",
            "List, describe, reset and delete consumer groups.",
        ),
        "txn": ("topics.txn_commands:txn", "List, describe and abort transactions."),
    },
    "Queues and tasks": {
        "queue": (
            "consumers.subscription_commands:queue",
            "Manage, pause and purge queues, and their failed messages.",
        ),
        "worker": (
            "worker_command:worker",
            "Run workers and other background work until Ctrl-C or SIGTERM.",
        ),
        "task": ("consumers.task_commands:task", "Enqueue, list, inspect, cancel and retry tasks."),
        "schedule": (
            "consumers.schedule_commands:schedule",
            "List and remove the schedules of periodic tasks.",
        ),
        "delayed": ("topics.delayed_commands:delayed", "List and cancel delayed messages."),
    },
    "Streams and databases": {
        "stream": ("stream_commands:stream", "Run, check, reset and remove stream processors."),
        "view": ("view_commands:view", "Keep materialized views of a database up to date."),
        "cdc": ("cdc_commands:cdc", "Capture the changes of databases into feeds."),
        "event": ("event_commands:event", "Append and load events, and build tables from them."),
        "plan": (
            "plan.command:plan",
            "Preview a deployment: what has changed in each part, and what its start would do.",
        ),
    },
    "Operations": {
        "explain": ("explain_commands:explain", "Explain why something makes no progress."),
        "doctor": ("doctor.command:doctor", "Check limits, clock, disk, ports and listeners."),
        "node": ("nodes.node_commands:node", "Format, run and check single nodes."),
        "backup": ("backup.commands:backup", "Take, check and restore backups."),
        "partition": (
            "recover.commands:partition",
            "Recover partitions that have lost their majority.",
        ),
        "log": ("nodes.log_commands:log", "Inspect a node's files, and save damaged ones."),
        "bench": ("bench:bench", "Measure a cluster of three nodes on this machine."),
        "completion": (
            "completion:completion",
            "Print a script that lets a shell complete commands.",
        ),
    },
    "Security": {
        "keys": ("security.keys_commands:keys", "Create secrets, credentials and key pairs."),
        "user": (
            "security.user_commands:user",
            "Add, show and remove users, with their keys, passwords and tokens.",
        ),
        "acl": ("acl.commands:acl", "Manage ACLs, and inspect denied requests."),
        "quota": ("security.quota_commands:quota", "Limit the bytes that users write and read."),
    },
}
"""The commands under their headings in the help, each with its import path and its summary."""
COMMANDS: Final = {name: entry for section in SECTIONS.values() for name, entry in section.items()}


def _show_version(context: click.Context, _: click.Parameter, is_asked: bool) -> None:
    if is_asked and not context.resilient_parsing:
        from aegis_cluster.wire.codec import codec  # other commands may not need it

        write(f"{PROGRAM}, version {versions.PROGRAM} ({build_name(codec.NAME)})")
        context.exit()


@click.group(
    cls=LazyGroup,
    lazy=COMMANDS,
    context_settings={
        "help_option_names": ["-h", "--help"],
        "max_content_width": 100,
        "show_default": True,
    },
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="Show the version and exit.",
)
def app() -> None:
    """Aegis Cluster: topics, replicated by Raft, that survive kill -9.

    \b
    Example, in an empty directory:
      aegis cluster up --nodes 3
      aegis topic create orders --partitions 4
      echo hello | aegis publish orders
      aegis consume orders --from earliest --to-end
      aegis cluster down
    """


class _EscapingFormatter(logging.Formatter):
    """Escapes control characters in warnings, which may contain names that others chose."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return "\n".join(wrapped(escape_controls(record.message), terminal_width(err=True)))

    def format(self, record: logging.LogRecord) -> str:
        return escape_controls_in_lines(super().format(record))  # with the lines of a traceback


def run(arguments: Sequence[str]) -> int:
    """Run one command; return its exit code."""
    if logging.lastResort is not None:  # prints warnings if logging is not configured
        logging.lastResort.setFormatter(_EscapingFormatter())
    escape_unwritable()
    try:
        with interrupts.recovered():
            result = app.main(args=list(arguments), prog_name=PROGRAM, standalone_mode=False)
    except (click.Abort, KeyboardInterrupt) as interrupt:
        interrupts.discard_leftovers(interrupt)
        return INTERRUPTED
    except OutputClosed:
        # Otherwise the interpreter would complain at its end that it cannot flush its buffer.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return 0
    except click.ClickException as error:
        return _refused(error)
    except AegisError as error:
        code = WRONG_USAGE if isinstance(error, ConfigError | Misuse) else FAILED
        return _failed(error, code, str(error))
    except OSError as error:
        return _failed(error, FAILED, _system_failure(error))
    except UnicodeEncodeError as error:
        characters = error.object[error.start : error.end]
        return _failed(error, WRONG_USAGE, f"{characters!r} cannot be written as {error.encoding}.")
    except (Exception, InvariantBroken) as error:  # noqa: BLE001 - the top of the program
        if isinstance(error, ModuleNotFoundError) and (extra := _EXTRAS.get(error.name or "")):
            text = f"This needs {error.name}; run `{install_command(extra)}`."
            return _failed(error, WRONG_USAGE, text)
        return _failed(error, FAILED, f"internal error ({type(error).__name__}): {error}")
    finally:
        MessageFormat.are_json = False
    return result if isinstance(result, int) else 0


def _refused(error: click.ClickException) -> int:
    if isinstance(error, click.exceptions.NoArgsIsHelpError):
        write(*error.message.split("\n"), err=True)
    elif isinstance(error, click.UsageError):
        if error.ctx is not None:
            hint = f"Try '{error.ctx.command_path} --help' for help."
            note(*error.ctx.get_usage().split("\n"), hint, "")
        note(f"Error: {_usage_error_text(error)}")
    else:
        return _failed(error, error.exit_code, error.message)
    return WRONG_USAGE


def _usage_error_text(error: click.UsageError) -> str:
    from aegis_cluster.cli.suggestions import suggest_commands

    if isinstance(error, click.MissingParameter):
        return " ".join(error.format_message().split())  # click lists choices in lines
    word = getattr(error, "command_name", None)
    if isinstance(error, click.NoSuchOption):
        word = error.option_name
    if word is None or error.ctx is None:
        return error.format_message()
    guesses = " or ".join(f"`{guess}`" for guess in suggest_commands(word, error.ctx))
    return f"{error.message} Did you mean {guesses}?" if guesses else error.message


def _system_failure(error: OSError) -> str:
    """A sentence about an error of the operating system."""
    hint = ""
    if isinstance(error, PermissionError):
        hint = " Change who may use it, or run this as the user that owns it."
    elif error.errno == errno.ENOSPC:
        hint = " Make room on that disk."
    if error.filename is None:
        return f"A file or a connection failed: {error.strerror or error}.{hint}"
    return f"{error.filename} cannot be used: {error.strerror}.{hint}"


_LISTERS: Final = {
    "TopicNotFound": "topic",
    "GroupNotFound": "group",
    "NoOpenTransaction": "txn",
    "SubscriptionNotFound": "queue",
}
"""The commands that list what an unknown name could have meant."""


def _failed(error: BaseException, code: int, text: str) -> int:
    """Print why a command has failed, and return its exit code. The text is one line, whatever
    names are in it; further lines are notes of the error."""
    if os.environ.get(DEBUG_VARIABLE):
        import traceback

        write(*"".join(traceback.format_exception(error)).splitlines(), err=True)
    lister = _LISTERS.get(type(error).__name__)
    if lister is not None:
        text = f"{text.removesuffix('.')}. `aegis {lister} list` shows all that exist."
    say(f"aegis: {text}", err=True, level="error")
    write(*getattr(error, "__notes__", ()), err=True)  # lines of a log or a file
    return code
