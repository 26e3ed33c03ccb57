"""`aegis log inspect | salvage`: inspect a node's files, and save records of a damaged replica.

The files are never changed: they are read through a read-only file layer, and `salvage` refuses a
directory that a node uses.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TextIO

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import Output, json_option, prints_result, timeout_option
from aegis_cluster.cli.nodes.log_report import print_report
from aegis_cluster.cli.output.terminal import say, write_json
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.errors import Corruption
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.node import log_files
from aegis_cluster.node.log_files import Loss, Target
from aegis_cluster.wire.exact_json import exact_numbers

if TYPE_CHECKING:
    from aegis_cluster import ReceivedMessage, StreamingEngine
    from aegis_cluster.storage.recovery.assessment import LogFiles

PUBLISH_CHUNK: Final = 1_000

_data_option = click.option(
    "--data",
    "directories",
    metavar="DIRECTORY",
    multiple=True,
    type=UserPath(exists=True, file_okay=False, path_type=Path),
    help="A node's data directory; may be repeated.  [default: those of ./nodes]",
)


@click.group()
def log() -> None:
    """Inspect a node's files, and save the records of damaged ones."""


@log.command()
@click.argument("what", metavar="PATH|TOPIC/PARTITION")
@_data_option
@click.option("--frames", is_flag=True, help="List every frame.")
@prints_result
def inspect(what: str, directories: tuple[Path, ...], frames: bool) -> Output:
    """Inspect a node's directory, a partition or a segment, and report corruption.

    Everything is read and checked: segments, frames, terms, indexes, offsets, times, checksums, the
    journal and the checkpoints. Nothing is changed. If a node uses the directory, its newest
    records may be missing.

    \b
    Examples:
      aegis log inspect ./data/node-1
      aegis log inspect orders/0
      aegis log inspect orders/0 --frames --json
    """
    with _reading():
        targets = log_files.find(what, list(directories))
        reports = [log_files.inspect(target, frames=frames) for target in targets]

    def show() -> None:
        for report in reports:
            print_report(report)

    return reports[0] if len(reports) == 1 else reports, show


@log.command()
@click.argument("what", metavar="PATH|TOPIC/PARTITION")
@_data_option
@click.option(
    "--output",
    metavar="FILE",
    type=UserPath(),
    help='A new file, which gets one JSON message per line; "-" is standard output.  [default: -]',
)
@click.option(
    "--into",
    metavar="WHERE",
    type=UserPath(),
    help="Publish to a topic instead, of an embedded engine (a directory) or of a cluster"
    " (tcp://…).",
)
@click.option("--topic", metavar="NAME", help="The topic of --into.  [default: its old name]")
@timeout_option()
@json_option
def salvage(
    what: str,
    directories: tuple[Path, ...],
    output: str | None,
    into: str | None,
    topic: str | None,
    timeout_ms: int,
    as_json: bool,
) -> None:
    """Save all readable records of one replica, and say what is lost.

    Use it for a partition that has no intact replica; otherwise the cluster repairs itself. The
    node must be stopped. Its files are not changed. With --into, messages keep their order and
    timestamps, and get new offsets.

    The newest records are saved too, even if they were never acknowledged.

    \b
    Examples:
      aegis log salvage orders/0 --output orders-0.jsonl
      aegis log salvage ./data/node-1/partitions/orders-0-g5 \\
          --into ./rescued --topic orders
    """
    if into is not None and output is not None:
        raise click.UsageError(
            "Use either --output or --into to say where the records go, not both."
        )
    if topic is not None and into is None:
        raise click.UsageError("--topic only applies to --into; add that, or leave out --topic.")
    node_dir, replica = _single(what, log_files.find(what, list(directories)))
    entry = replica.entry
    tally = _Tally(entry.topic, entry.partition)
    with _reading(), log_files.unused(node_dir), exact_numbers():
        messages = _messages(replica, tally)
        if into is None:
            with _opened(output or "-", node_dir) as file:
                _write(file, messages)
        else:
            engine = _engine(into, timeout_ms / 1000)
            asyncio.run(_publish(engine, topic or entry.topic, messages))
    _print_tally(tally, as_json=as_json, on_stderr=into is None and output in (None, "-"))


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CommandFailed(f"{error.filename}: {error.strerror}") from error


def _single(what: str, targets: list[Target]) -> tuple[Path | None, LogFiles]:
    """The only replica that is meant, and its node's directory; a person has to choose between
    several."""
    if len(targets) > 1:
        folders = ", ".join(str(target.node_dir) for target in targets)
        raise click.UsageError(
            f"{what} has replicas in {folders}; `aegis log inspect` compares. Choose one by --data"
        )
    node_dir, replica, _ = targets[0]
    if replica is None:
        raise click.UsageError(
            f"{what} is not a partition; name the directory of one, or TOPIC/PARTITION."
        )
    return node_dir, replica


# ---- records


@dataclass
class _Tally:
    """The records that were saved, and what is lost."""

    topic: str
    partition: int
    records: int = 0
    first_offset: int | None = None
    last_offset: int | None = None
    undecodable: int = 0
    lost: list[Loss] = field(default_factory=list)
    bad_batches: list[str] = field(default_factory=list)


def _messages(replica: LogFiles, tally: _Tally) -> Iterator[ReceivedMessage]:
    """Every record as a message; one that cannot be decoded has its bytes as payload."""
    from aegis_cluster.wire.batch import decode_batch

    for frame in log_files.salvage(replica):
        if isinstance(frame, Loss):
            tally.lost.append(frame)
            continue
        try:
            records = decode_batch(frame.batch)
        except Corruption as error:
            tally.bad_batches.append(f"the batch at index {frame.index} does not decode: {error}")
            continue
        for record in records:
            tally.records += 1
            if tally.first_offset is None:
                tally.first_offset = record.offset
            tally.last_offset = record.offset
            yield _message(record, tally)


def _message(record: Any, tally: _Tally) -> ReceivedMessage:
    from aegis_cluster.client.message import ReceivedMessage, from_ms, from_record

    try:
        return from_record(tally.topic, tally.partition, record)
    except Corruption:
        tally.undecodable += 1
        return ReceivedMessage(
            key=record.key,
            payload=record.value,
            headers={},
            timestamp=from_ms(record.timestamp_ms),
            topic=tally.topic,
            partition=tally.partition,
            offset=record.offset,
        )


@contextmanager
def _opened(output: str, node_dir: Path | None) -> Iterator[TextIO]:
    if output == "-":
        yield sys.stdout
        return
    path = Path(output).resolve()
    if node_dir is not None and path.is_relative_to(node_dir.resolve()):
        raise click.UsageError(
            f"{output} lies in the directory that is read; choose a file elsewhere."
        )
    try:
        file = path.open("x", encoding="utf-8")
    except FileExistsError:
        raise click.UsageError(f"{output} exists already; name a new file.") from None
    with file:
        yield file


def _write(file: TextIO, messages: Iterator[ReceivedMessage]) -> None:
    from aegis_cluster.cli.output.message_lines import as_json

    for message in messages:
        file.write(as_json(message) + "\n")
    file.flush()


def _engine(into: str, timeout: float) -> StreamingEngine:
    from aegis_cluster import StreamingEngine

    if into.startswith("tcp://"):
        return StreamingEngine.connect(into, request_timeout=timeout)
    return StreamingEngine.open(into, request_timeout=timeout, shared=True)


async def _publish(
    engine: StreamingEngine, topic: str, messages: Iterator[ReceivedMessage]
) -> None:
    """Append to a topic in the same order, and create the topic if needed."""
    from aegis_cluster import Message

    async with engine:
        await engine.create_topic(topic, exist_ok=True)
        while chunk := list(islice(messages, PUBLISH_CHUNK)):
            copies = [Message(m.key, m.payload, m.headers, m.timestamp) for m in chunk]
            await engine.publish_many(topic, copies)


# ---- output


def _print_tally(tally: _Tally, *, as_json: bool, on_stderr: bool) -> None:
    if as_json:
        counts = asdict(tally) | {"lost": [loss._asdict() for loss in tally.lost]}
        write_json(counts, err=on_stderr)
        return
    lines = [f"saved {pluralize(tally.records, 'record')} of {tally.topic}/{tally.partition}"]
    if tally.undecodable:
        lines.append(f"{tally.undecodable:,} of them cannot be decoded and were saved as bytes")
    lost = [*map(_lost, tally.lost), *tally.bad_batches]
    say(*lines, *(lost or ["no records are lost"]), err=on_stderr)


def _lost(loss: Loss) -> str:
    frames = f"index {loss.first_index} to {loss.last_index}"
    if loss.start_offset is None and loss.end_offset is None:
        return f"lost: {frames}; the number of records is unknown"
    if loss.end_offset is None:
        return f"lost: everything from offset {loss.start_offset} on ({frames})"
    if loss.start_offset == loss.end_offset:
        return f"lost: {frames}, which held no messages"
    start = "the beginning" if loss.start_offset is None else f"offset {loss.start_offset}"
    return f"lost: {start} to {loss.end_offset - 1} ({frames})"
