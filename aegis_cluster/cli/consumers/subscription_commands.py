"""`aegis queue`, and its commands that list, describe, change and delete queues."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.basics.options import UNLIMITED
from aegis_cluster.basics.quantities import Seconds, duration_ms, duration_text
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.confirmation import confirm, yes_option
from aegis_cluster.cli.connection import (
    Output,
    as_seconds,
    cluster_command,
    empty_list_message,
)
from aegis_cluster.cli.consumers.lags import LAG_S, note_unknown
from aegis_cluster.cli.consumers.replay_commands import dead, dismiss, replay
from aegis_cluster.cli.losses import skipped_by_reset
from aegis_cluster.cli.output.tables import format_count, show
from aegis_cluster.cli.output.terminal import say
from aegis_cluster.cli.positions import hint_if_timestamp, positions_output, start_option
from aegis_cluster.client.subscriptions.notices import LIMIT_OPTIONS, limit_in_words
from aegis_cluster.client.subscriptions.purge import purge as purge_queue
from aegis_cluster.errors import AegisError
from aegis_cluster.monitoring.explain.findings import is_or_are, pluralize
from aegis_cluster.monitoring.explain.subscriptions import declined_in_words

if TYPE_CHECKING:
    from aegis_cluster import (
        Offset,
        StreamingEngine,
        SubscriptionDescription,
        SubscriptionListing,
    )


@click.group()
def queue() -> None:
    """Manage, pause and purge queues, and their failed messages."""


@queue.command("list")
@click.option("--topic", help="Only queues of this topic.")
@cluster_command()
async def list_command(engine: StreamingEngine, topic: str | None) -> Output:
    """List queues (persistent subscriptions) with their lag.

    \b
    Examples:
      aegis queue list
      aegis queue list --topic orders --json
    """
    limit = min(LAG_S, engine.request_timeout)

    async def lag_of(listing: SubscriptionListing) -> dict[str, Any]:
        handle = engine.persistent_subscription(listing.topic, listing.name)
        try:
            return {"lag": sum((await handle.lag(timeout=limit)).values()), "unknown": None}
        except AegisError as error:
            return {"lag": None, "unknown": str(error)}

    listed = await engine.list_subscriptions(topic)
    lags = await asyncio.gather(*map(lag_of, listed))
    values = [asdict(listing) | lag for listing, lag in zip(listed, lags, strict=True)]
    note_unknown({f"{row['topic']}/{row['name']}": row["unknown"] for row in values})
    counts = ("consumers", "lag", "unsettled", "parked")
    rows = [
        [row["topic"], row["name"], *(format_count(row[name]) for name in counts)] for row in values
    ]
    empty = empty_list_message(engine, f"queues of {topic}" if topic else "queues")
    return values, partial(show, ("topic", "name", *counts), rows, empty=empty)


@queue.command()
@click.argument("topic")
@click.argument("name")
@cluster_command()
async def describe(engine: StreamingEngine, topic: str, name: str) -> Output:
    """Show the settings, the consumers and the progress of the queue NAME of TOPIC.

    \b
    Example:
      aegis queue describe orders billing
    """
    state = await engine.persistent_subscription(topic, name).describe()
    return _as_json(state), partial(_show, state)


@queue.command()
@click.argument("topic")
@click.argument("name")
@click.option(
    "--ack-timeout",
    callback=as_seconds,
    metavar="DURATION",
    help="The visibility timeout, such as 2m.",
)
@click.option("--max-deliveries", metavar="N|unlimited", help="The most attempts per message.")
@click.option(
    "--dead-letter", metavar="TOPIC", help="The topic for messages with no attempts left."
)
@click.option("--no-dead-letter", is_flag=True, help="Park such messages instead.")
@click.option("--strategy", type=click.Choice(["round_robin", "pinned"]), help="Load balancing.")
@click.option("--ordered/--no-ordered", default=None, help="Run one message per key at a time.")
@click.option("--limit", metavar="N|unlimited", help="The most messages in progress at once.")
@click.option("--limit-per-key", metavar="N|unlimited", help="The same for each key.")
@click.option(
    "--rate-limit", metavar="RATE|unlimited", help="The most deliveries per period, such as 100/m."
)
@click.option("--rate-limit-per-key", metavar="RATE|unlimited", help="The same for each key.")
@click.option(
    "--result-ttl", callback=as_seconds, metavar="DURATION", help="How long results are kept."
)
@yes_option
@cluster_command()
async def update(
    engine: StreamingEngine, topic: str, name: str, no_dead_letter: bool, yes: bool, **options: Any
) -> Output:
    """Change the named options of the queue NAME of TOPIC, and keep the others.

    Running workers use them within a second. They survive restarts, until the code's values
    change.

    \b
    Example:
      aegis queue update orders billing --max-deliveries 10
    """
    changes = {option: value for option, value in options.items() if value is not None}
    if no_dead_letter and changes.setdefault("dead_letter", None) is not None:
        raise click.UsageError("Give --dead-letter or --no-dead-letter, not both.")
    if not changes:
        raise click.UsageError("Name an option to change, such as --max-deliveries 10.")
    for option in changes.keys() & {"max_deliveries", *LIMIT_OPTIONS}:
        if changes[option] == UNLIMITED:
            changes[option] = None
        elif "rate" not in option:
            changes[option] = click.INT(changes[option])
    handle = engine.persistent_subscription(topic, name)
    if "result_ttl" in changes and not yes:
        _confirm_result_ttl(await handle.describe(), changes["result_ttl"])
    await handle.update(**changes)
    state = await handle.describe()
    return _as_json(state), partial(_show, state)


def _confirm_result_ttl(state: SubscriptionDescription, wanted: Seconds) -> None:
    with suppress(ValueError):  # the update says what is wrong with it
        wanted_ms = duration_ms(wanted)
        if state.has_tasks and wanted_ms < duration_ms(state.config.result_ttl or 0):
            confirm(f"Delete the results of tasks that are older than {duration_text(wanted_ms)}?")


@queue.command()
@click.argument("topic")
@click.argument("name")
@cluster_command()
async def pause(engine: StreamingEngine, topic: str, name: str) -> Output:
    """Deliver no messages of the queue NAME of TOPIC until it is resumed.

    Running handlers finish. New messages are accepted, and wait.

    \b
    Example:
      aegis queue pause orders billing
    """
    await engine.persistent_subscription(topic, name).pause()
    return {"topic": topic, "name": name, "paused": True}, f"paused {name}"


@queue.command()
@click.argument("topic")
@click.argument("name")
@cluster_command()
async def resume(engine: StreamingEngine, topic: str, name: str) -> Output:
    """Resume the paused queue NAME of TOPIC.

    \b
    Example:
      aegis queue resume orders billing
    """
    await engine.persistent_subscription(topic, name).resume()
    return {"topic": topic, "name": name, "paused": False}, f"resumed {name}"


@queue.command()
@click.argument("topic")
@click.argument("name")
@click.option("--keep-delayed", is_flag=True, help="Leave the messages that are not due yet.")
@yes_option
@cluster_command()
async def purge(
    engine: StreamingEngine, topic: str, name: str, keep_delayed: bool, yes: bool
) -> Output:
    """Drop the waiting, retrying and delayed messages of the queue NAME of TOPIC.

    Tasks among them become cancelled. Running and failed ones stay, and workers need not stop.
    The command fails if an open transaction keeps messages from being purged.

    \b
    Example:
      aegis queue purge orders billing --yes
    """
    handle = engine.persistent_subscription(topic, name)
    if not yes:
        state = await handle.describe()
        waiting = pluralize(max(0, sum(state.lag.values()) - state.held), "waiting message")
        delayed = "" if keep_delayed else ", and its delayed ones"
        confirm(f"Drop about {waiting} of the queue {name} of {topic}{delayed}?")
    count, obstacle = await purge_queue(
        engine.session, handle.calls, lambda: engine.deadline(None), with_delayed=not keep_delayed
    )
    if obstacle:
        raise CommandFailed(f"Only {pluralize(count, 'message')} could be purged. {obstacle}")
    return {"purged": count}, f"purged {count}"


queue.add_command(dead)
queue.add_command(replay)
queue.add_command(dismiss)


@queue.command()
@click.argument("topic")
@click.argument("name")
@start_option
@yes_option
@cluster_command()
async def reset(engine: StreamingEngine, topic: str, name: str, start: Offset, yes: bool) -> Output:
    """Restart the queue NAME of TOPIC from another position; it must have no consumers.

    Delivery counts start again at 0, and the list of parked messages is emptied. It asks if that
    loses unfinished messages.

    \b
    Examples:
      aegis queue reset orders billing --to earliest
      aegis queue reset orders billing --to 2026-01-31T12:00:00Z
    """
    handle = engine.persistent_subscription(topic, name)
    with hint_if_timestamp(start):
        if not yes:
            state = await handle.describe()
            skipped = await skipped_by_reset(engine, [topic], state.positions, start)
            if skipped or state.parked or state.delayed:
                confirm(
                    f"The queue {name} would skip up to {pluralize(skipped, 'message')}, and forget"
                    f" {state.parked:,} parked and {state.delayed:,} retrying ones. Reset it?"
                )
        return positions_output(await handle.reset(start))


@queue.command()
@click.argument("topic")
@click.argument("name")
@yes_option
@cluster_command()
async def delete(engine: StreamingEngine, topic: str, name: str, yes: bool) -> Output:
    """Delete the queue NAME of TOPIC, its progress and its list of parked messages.

    Running workers stop. A worker that is started later creates the queue again, and by default
    runs all messages that the topic still has.

    \b
    Example:
      aegis queue delete orders billing
    """
    handle = engine.persistent_subscription(topic, name)
    if not yes:
        state = await handle.describe()
        unfinished = pluralize(sum(state.lag.values()), "unfinished message")
        confirm(
            f"The queue {name} of {topic} has {unfinished} and {state.parked:,} parked ones, which"
            " retention may then delete. Delete it with its progress?"
        )
    await handle.delete()
    return {"deleted": name}, f"deleted {name}"


def _show(state: SubscriptionDescription) -> None:
    config = state.config
    sharing = (
        "All messages of a key go to one consumer"
        if config.strategy == "pinned"
        else "Consumers get messages in turn"
    )
    order = ", and those of a key one after the other" if config.ordered else ""
    again = f"A message that is not acknowledged within {duration_text(config.ack_timeout_ms)}"
    if config.max_deliveries is None:
        again += " comes again, without a limit."
    else:
        then = f"goes to the topic {config.dead_letter}" if config.dead_letter else "is parked"
        tries = f" comes again; after {config.max_deliveries} deliveries it"
        again += f"{tries if config.max_deliveries > 1 else ''} {then}."
    counts = (
        (state.held, "with consumers"),
        (state.delayed - state.postponed, "delayed by nack"),
        (state.postponed, "postponed"),
        (state.to_bury, "on the way to the dead letters"),
        (state.parked, "parked"),
    )
    lag = sum(state.lag.values())
    some = "".join(f"; {count:,} {is_or_are(count)} {where}" for count, where in counts if count)
    say(
        f"{state.name} of {state.topic}, coordinator {state.coordinator}",
        f"{sharing}{order}.",
        again,
        f"{pluralize(lag, 'message')} {is_or_are(lag)} not done{some}.",
    )
    if limits := [
        f"{option} {getattr(config, option)}" for option in LIMIT_OPTIONS if getattr(config, option)
    ]:
        say(f"Limits: {', '.join(limits)}.")
    if state.has_tasks:
        say(f"It keeps the states of tasks, and their results for {config.result_ttl or '0s'}.")
    say(*(declined_in_words(why, count) for why, count in state.declined.items()))
    if state.lost:
        say(f"Lost to retention: {pluralize(state.lost, 'message')}, {state.skipped:,} skipped.")
    say(*(limit_in_words(name)[0] for name in state.limits), "")
    consumers = [(c.name[:8], c.client, c.holds, c.scouts) for c in state.consumers]
    show(("consumer", "client", "holds", "reads ahead in"), consumers)
    rows = [(p.partition, at, format_count(state.lag.get(p))) for p, at in state.positions.items()]
    show(("partition", "position", "lag"), rows)


def _as_json(state: SubscriptionDescription) -> dict[str, Any]:
    config = state.config
    counts = ("unsettled", "held", "delayed", "to_bury", "parked", "lost", "skipped", "limits")
    return {
        "topic": state.topic,
        "name": state.name,
        "ack_timeout": config.ack_timeout,
        "max_deliveries": config.max_deliveries,
        "dead_letter": config.dead_letter,
        "strategy": str(config.strategy),
        "ordered": config.ordered,
        **{name: getattr(config, name) for name in (*LIMIT_OPTIONS, "result_ttl")},
        "paused": state.paused,
        "has_tasks": state.has_tasks,
        "postponed": state.postponed,
        "declined": dict(state.declined),
        "coordinator": state.coordinator,
        "partitions": [
            {"partition": partition.partition, "position": at, "lag": state.lag.get(partition)}
            for partition, at in state.positions.items()
        ],
        **{name: getattr(state, name) for name in counts},
        "consumers": [asdict(consumer) for consumer in state.consumers],
    }
