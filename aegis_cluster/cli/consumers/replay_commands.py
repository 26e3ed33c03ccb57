"""`aegis queue dead | replay | dismiss`: the commands for dead letters and parked messages.

Both have failed for good. A dead letter was moved to a dead-letter topic, while a parked message
stays in its queue without being delivered. `exact_numbers` preserves the precision of JSON
numbers.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from aegis_cluster.cli.confirmation import confirm, yes_option
from aegis_cluster.cli.connection import Command, Output, cluster_command, json_option
from aegis_cluster.cli.output.terminal import note, say, write, write_exact_json
from aegis_cluster.cli.positions import parse_until
from aegis_cluster.client.message_json import message_to_json
from aegis_cluster.client.subscriptions.parked import each_parked, parked_at
from aegis_cluster.client.subscriptions.replay import DeadLetter, DeadLetters, Replayed
from aegis_cluster.wire.exact_json import exact_numbers

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster import ParkedMessage, PersistentSubscription, StreamingEngine


class Failure(NamedTuple):
    kind: str
    error: str
    traceback: str
    died_at: datetime


def _failure_of(failed: DeadLetter | ParkedMessage) -> Failure:
    if isinstance(failed, DeadLetter):
        return Failure("dead", failed.error, failed.traceback, failed.died_at)
    return Failure("parked", failed.reason, "", failed.parked_at)


@dataclass(frozen=True)
class Filter:
    """The options that choose messages. A message has to match all that are given."""

    offsets: frozenset[tuple[int, int]]
    error: str | None
    key: str | None
    since: datetime | None

    def wants(self, failed: DeadLetter | ParkedMessage) -> bool:
        failure = _failure_of(failed)
        key = None if failed.message is None else failed.message.key
        return (
            (not self.offsets or (failed.partition, failed.offset) in self.offsets)
            and (self.error is None or self.error in failure.error)
            and (self.key is None or key in (self.key, self.key.encode(errors="surrogateescape")))
            and (self.since is None or self.since <= failure.died_at)
        )

    @property
    def looks_inside(self) -> bool:
        """Whether the filter needs more than a message's partition and offset."""
        return any(option is not None for option in (self.error, self.key, self.since))


def _parse_offsets(
    _context: click.Context, _option: click.Parameter, texts: tuple[str, ...]
) -> frozenset[tuple[int, int]]:
    offsets = set()
    for text in texts:
        partition, _, offset = text.partition("/")
        if not (partition.isdecimal() and offset.isdecimal()):
            raise click.BadParameter(f"{text!r} is not PARTITION/OFFSET, such as 0/1234.")
        offsets.add((int(partition), int(offset)))
    return frozenset(offsets)


def _filter_options(command: Command) -> Command:
    options = (
        click.option(
            "--message",
            "offsets",
            multiple=True,
            callback=_parse_offsets,
            metavar="PARTITION/OFFSET",
            help="Only this message of TOPIC; may be repeated.  [default: all]",
        ),
        click.option("--error", metavar="TEXT", help="Only those whose error or reason has TEXT."),
        click.option("--key", help="Only those with this key."),
        click.option(
            "--since",
            callback=parse_until,
            metavar="TIME",
            help="Only those that have failed since then: 2h, or 2026-01-31T12:00:00Z.",
        ),
    )
    for option in reversed(options):
        command = option(command)
    return command


_only_option = click.option(
    "--only", type=click.Choice(["dead", "parked"]), help="Only one of the two kinds."
)


def _letters_of(handle: PersistentSubscription, engine: StreamingEngine) -> DeadLetters:
    return DeadLetters(handle.calls, lambda: engine.deadline(None))


@click.command()
@click.argument("topic")
@click.argument("name")
@_filter_options
@_only_option
@click.option(
    "--count",
    type=click.IntRange(min=1),
    help="The most messages to show, starting with the first.",
)
@click.option("--traceback", "with_traceback", is_flag=True, help="Show the tracebacks, too.")
@exact_numbers()
@cluster_command(with_json=False)
@json_option
async def dead(
    engine: StreamingEngine,
    topic: str,
    name: str,
    *,
    only: str | None,
    count: int | None,
    with_traceback: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """Show the parked messages and the dead letters of the queue NAME of TOPIC, and why.

    Those that were replayed or dismissed are left out.

    \b
    Example:
      aegis queue dead emails senders --error TimeoutError --traceback
    """
    chosen = Filter(**options)
    handle = engine.persistent_subscription(topic, name)

    async def each() -> AsyncGenerator[DeadLetter | ParkedMessage]:
        if only != "dead":
            async for parked in each_parked(handle.calls, None, lambda: engine.deadline(None)):
                yield parked
        if only != "parked":
            async with aclosing(_letters_of(handle, engine).each()) as letters:
                async for letter in letters:
                    yield letter

    async with aclosing(each()) as found:
        wanted = (failed async for failed in found if chosen.wants(failed))
        await print_failed(wanted, count, with_traceback=with_traceback, as_json=as_json)


async def print_failed(
    messages: AsyncIterator[DeadLetter | ParkedMessage],
    limit: int | None = None,
    *,
    with_traceback: bool = False,
    as_json: bool,
) -> None:
    """Print each as it comes: there may be a hundred thousand. JSON is one list."""
    count = 0
    async for failed in messages:
        if as_json:
            write_exact_json(_as_json(failed), before=", " if count else "[", end="")
        else:
            _show(failed, with_traceback=with_traceback)
        count += 1
        if count == limit:
            break
    if as_json:
        write("]" if count else "[]")
    elif not count:
        note("There is no such dead letter or parked message.")


def _show(failed: DeadLetter | ParkedMessage, *, with_traceback: bool) -> None:
    kind, error, traceback, at = _failure_of(failed)
    tries = "1 attempt" if failed.delivery_count == 1 else f"{failed.delivery_count} attempts"
    when = at.isoformat(timespec="seconds")
    say(f"{failed.partition}/{failed.offset}  {kind}  {when}  {tries}  {error}".rstrip())
    if failed.message is None:
        write("  no longer kept")
    else:
        write(f"  key {failed.message.key!r}, payload {failed.message.payload!r:.300}")
    if with_traceback:
        write(*(f"  {line}" for line in traceback.splitlines()))


def _as_json(failed: DeadLetter | ParkedMessage) -> dict[str, Any]:
    failure = _failure_of(failed)
    return {
        **{name: getattr(failed, name) for name in ("partition", "offset", "delivery_count")},
        **failure._asdict(),
        "died_at": failure.died_at.isoformat(),
        "message": None if failed.message is None else message_to_json(failed.message),
    }


@click.command()
@click.argument("topic")
@click.argument("name")
@_filter_options
@_only_option
@cluster_command()
async def replay(
    engine: StreamingEngine, topic: str, name: str, only: str | None, **options: Any
) -> Output:
    """Deliver dead letters and parked messages of the queue NAME of TOPIC again.

    Each is requeued once, so the command may be repeated after a failure. Other readers of TOPIC do
    not get them again, unless retention has removed a message and its dead letter has to be
    published.

    \b
    Examples:
      aegis queue replay orders billing
      aegis queue replay orders billing --message 0/1234
      aegis queue replay emails senders --error TimeoutError --since 2h
    """
    chosen = Filter(**options)
    handle = engine.persistent_subscription(topic, name)
    letters = _letters_of(handle, engine)
    parked = [] if only == "dead" else await _chosen_parked(engine, handle, chosen)
    await _check_named(chosen, parked, None if only == "parked" else letters, "replay")
    count = await handle.replay_parked(parked)
    replayed = Replayed() if only == "parked" else await letters.replay(chosen.wants)
    for remark in replayed.remarks(topic):
        note(remark)
    total = count + replayed.count
    details = {"parked": count, "dead_letters": replayed.count}
    details |= {"published": replayed.published, "skipped": replayed.skipped}
    return {"replayed": total, **details}, f"replayed {total}"


@click.command()
@click.argument("topic")
@click.argument("name")
@_filter_options
@_only_option
@yes_option
@cluster_command()
async def dismiss(
    engine: StreamingEngine, topic: str, name: str, only: str | None, yes: bool, **options: Any
) -> Output:
    """Discard dead letters and parked messages of the queue NAME of TOPIC without another attempt.

    They are no longer listed, counted or kept from retention. Tasks among them become cancelled.

    \b
    Examples:
      aegis queue dismiss orders billing --message 0/1234
      aegis queue dismiss emails senders --error InvalidAddress --yes
    """
    chosen = Filter(**options)
    handle = engine.persistent_subscription(topic, name)
    letters = _letters_of(handle, engine)
    parked = [] if only == "dead" else await _chosen_parked(engine, handle, chosen)
    await _check_named(chosen, parked, None if only == "parked" else letters, "dismiss")
    if not yes:
        which = "the chosen" if only or chosen.offsets or chosen.looks_inside else "all"
        confirm(f"Discard {which} failed messages of the queue {name} of {topic}?")
    count = await handle.dismiss_parked(parked)
    of_letters = 0 if only == "parked" else await letters.dismiss(chosen.wants)
    total = count + of_letters
    return {"dismissed": total, "parked": count, "dead_letters": of_letters}, f"dismissed {total}"


async def _check_named(
    chosen: Filter, parked: list[ParkedMessage] | None, letters: DeadLetters | None, verb: str
) -> None:
    """Refuse the whole command if `--message` names a message that has not failed."""
    missing = chosen.offsets - {(each.partition, each.offset) for each in parked or ()}
    if missing and letters is not None:
        missing -= {(each.partition, each.offset) async for each in letters.each()}
    if missing:
        label = "{}/{}".format(*min(missing))
        why = f"{label} is not parked, and has no dead letter to {verb}; nothing was {verb}ed."
        raise click.ClickException(why)


async def _chosen_parked(
    engine: StreamingEngine, handle: PersistentSubscription, chosen: Filter
) -> list[ParkedMessage] | None:
    """None: all."""
    if chosen.looks_inside:
        each = each_parked(handle.calls, None, lambda: engine.deadline(None))
        return [replace(parked, message=None) async for parked in each if chosen.wants(parked)]
    if not chosen.offsets:
        return None
    named = [
        await parked_at(handle.calls, *at, engine.deadline(None)) for at in sorted(chosen.offsets)
    ]
    return [parked for parked in named if parked is not None]
