"""Demo: three nodes store real flights, a leader is killed with -9 halfway, and nothing is lost.

The demo reads everything back and compares it with the file: each row must be there once, and the
rows of each aircraft in the order of the file. The exit code is 0 if this is so.

The demo calls only what users can call: the engine, and the functions behind `aegis cluster …`. The
file and the topic are each read into a ledger, which keeps a short digest of every row by its key.
Both ledgers must be equal.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import json
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aegis_cluster import Message, Offset, StreamingEngine, SubscribeConfig, TopicConfig
from aegis_cluster.cli import interrupts
from aegis_cluster.cli.connection import cluster_status
from aegis_cluster.cli.records import BadInput, KeyField, Row, format_of, open_source, read_rows
from aegis_cluster.errors import AegisError, ConfigError
from aegis_cluster.node.local_cluster.control import LocalCluster
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, bootstrap_of

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

SAMPLE = Path(__file__).parents[1] / "tests" / "data" / "flights-sample.csv.gz"
TOPIC = "flights"
NODES = 3
PARTITIONS = 6
CHUNK_ROWS = 500
KEY = KeyField("tailnum", ["NA"])
CALL_SECONDS = 30.0
CATCH_UP_SECONDS = 60.0


class ComparisonFailed(Exception):
    """The rows that were read back differ from those of the file."""


def say(text: str) -> None:
    """Print a line at once."""
    print(text, flush=True)


# Comparison


@dataclass
class Ledger:
    """Digests of rows: in order for each key, and counted for rows without a key."""

    by_key: dict[str, list[bytes]] = field(default_factory=dict)
    without_key: Counter[bytes] = field(default_factory=Counter)
    rows: int = 0

    def add(self, key: str | None, value: Any) -> None:
        """Add a row."""
        text = json.dumps(value, sort_keys=True, ensure_ascii=False)
        digest = hashlib.blake2b(text.encode(), digest_size=12).digest()
        self.rows += 1
        if key is None:
            self.without_key[digest] += 1
        else:
            self.by_key.setdefault(key, []).append(digest)

    def all_rows(self) -> Counter[bytes]:
        """The number of times that each row exists, whatever its key is."""
        counted = Counter(self.without_key)
        for digests in self.by_key.values():
            counted.update(digests)
        return counted


def compare(file: Ledger, read: Ledger) -> None:
    """Raise `ComparisonFailed` with a description unless both ledgers are equal."""
    in_file, in_topic = file.all_rows(), read.all_rows()
    lost = (in_file - in_topic).total()
    extra = (in_topic - in_file).total()
    moved = [key for key, digests in file.by_key.items() if read.by_key.get(key) != digests]
    if lost or extra:
        raise ComparisonFailed(
            f"{lost:,} rows of the file are missing and {extra:,} rows are there too often"
        )
    if moved:
        raise ComparisonFailed(
            f"the rows of {len(moved):,} aircraft are not in the order of the file, "
            f"for example those of {moved[0]}"
        )
    if file != read:
        raise ComparisonFailed("rows came back under other keys")


# The cluster


@contextmanager
def running_cluster(directory: Path) -> Iterator[tuple[LocalCluster, str]]:
    """Run three nodes in `directory`, and stop them at the end of the block."""
    cluster = LocalCluster(directory, probe=cluster_status, notify=lambda _text: None)
    try:
        nodes = cluster.up(ClusterOptions(nodes=NODES, base_port=free_base_port(NODES)))
        yield cluster, bootstrap_of(nodes)
    finally:
        ignore_signals()  # a second Ctrl-C must not leave nodes behind
        # If the demo was stopped before all node files were written, no node was started.
        with suppress(ConfigError):
            cluster.down()


def leaders(view: dict[str, Any]) -> dict[int, str | None]:
    """The leader of every partition of the topic."""
    (topic,) = (topic for topic in view["topics"] if topic["name"] == TOPIC)
    return {partition["partition"]: partition["leader"] for partition in topic["partitions"]}


async def wait_until_in_sync(bootstrap: str) -> float:
    """Wait until every replica is in sync; return the seconds that it took."""
    started = time.monotonic()
    while True:
        view = await asyncio.to_thread(cluster_status, bootstrap, CALL_SECONDS)
        (topic,) = (topic for topic in view["topics"] if topic["name"] == TOPIC)
        if all(len(part["in_sync"]) == len(part["replicas"]) for part in topic["partitions"]):
            return time.monotonic() - started
        if time.monotonic() - started > CATCH_UP_SECONDS:
            raise ComparisonFailed("the restarted node did not catch up")
        await asyncio.sleep(0.1)


# The steps


@dataclass
class Published:
    """The results of publishing."""

    rows: int = 0
    seconds: float = 0.0
    killed: str = ""
    partition: int = 0
    standstill: float = 0.0
    """The longest time without an acknowledgement after the leader was killed, in seconds."""


def rows_of(file: Path) -> Iterator[Row]:
    """The rows of the file, one at a time."""
    with open_source(str(file)) as source:
        yield from read_rows(source, format_of(str(file)))


def ledger_of(file: Path) -> Ledger:
    """The ledger of the file, which the topic must equal in the end."""
    ledger = Ledger()
    for row in rows_of(file):
        ledger.add(KEY.of(row), row.value)
    return ledger


async def publish_and_kill(
    engine: StreamingEngine, cluster: LocalCluster, bootstrap: str, file: Path, total: int
) -> Published:
    """Publish the file in order, and kill a leader when half of it is acknowledged."""
    result = Published()
    per_partition: Counter[int] = Counter()
    rows = rows_of(file)
    kill: asyncio.Task[Any] | None = None
    started = last = time.monotonic()
    while chunk := list(islice(rows, CHUNK_ROWS)):
        if kill is None and result.rows >= total // 2:
            result.partition, result.killed = await busiest_leader(bootstrap, per_partition)
            say(
                f"  Half of the rows are acknowledged. kill -9 for {result.killed}, the leader of "
                f"{TOPIC}/{result.partition}, while publishing continues."
            )
            last = time.monotonic()
            kill = asyncio.create_task(asyncio.to_thread(cluster.kill, result.killed))
        messages = [Message(key=KEY.of(row), payload=row.value) for row in chunk]
        receipts = await engine.publish_many(TOPIC, messages, timeout=CALL_SECONDS)
        now = time.monotonic()
        if kill is not None:
            result.standstill = max(result.standstill, now - last)
        last = now
        for receipt in receipts:
            per_partition[receipt.partition] += receipt.count
            result.rows += receipt.count
    result.seconds = time.monotonic() - started
    if kill is not None:
        await kill
    return result


async def busiest_leader(bootstrap: str, per_partition: Counter[int]) -> tuple[int, str]:
    """The partition with the most rows that has a leader, and this leader."""
    view = await asyncio.to_thread(cluster_status, bootstrap, CALL_SECONDS)
    by_partition = leaders(view)
    for partition, _rows in per_partition.most_common():
        leader = by_partition[partition]
        if leader is not None:
            return partition, leader
    raise ComparisonFailed("no partition has a leader, although nothing was killed yet")


async def read_back(engine: StreamingEngine) -> Ledger:
    """Read the whole topic up to its present end."""
    ledger = Ledger()
    ends = {
        partition: found.high_watermark
        for partition, found in (await engine.offsets(TOPIC, timeout=CALL_SECONDS)).items()
    }
    config = SubscribeConfig(start=Offset.EARLIEST)
    silent_since = time.monotonic()
    async with engine.subscribe(TOPIC, config, timeout=CALL_SECONDS) as subscriber:
        while any(subscriber.positions[partition] < end for partition, end in ends.items()):
            messages = await subscriber.poll(5_000, 0.5)
            for message in messages:
                assert not isinstance(message.key, bytes)
                ledger.add(message.key, message.payload)
            if messages:
                silent_since = time.monotonic()
            elif time.monotonic() - silent_since > CALL_SECONDS:
                raise ComparisonFailed(f"reading stopped after {ledger.rows:,} rows")
    return ledger


async def show(cluster: LocalCluster, bootstrap: str, file: Path, wanted: Ledger) -> None:
    """Run all steps, from the creation of the topic to the comparison."""
    async with StreamingEngine.connect(bootstrap) as engine:
        config = TopicConfig(partitions=PARTITIONS, replication_factor=NODES)
        await engine.create_topic(TOPIC, config, timeout=CALL_SECONDS)
        say(f"Topic {TOPIC}: {PARTITIONS} partitions, each on all {NODES} nodes.")

        say(f"Publishing {wanted.rows:,} flights, keyed by tail number …")
        published = await publish_and_kill(engine, cluster, bootstrap, file, wanted.rows)
        rate = published.rows / published.seconds
        say(
            f"  {published.rows:,} rows acknowledged in {published.seconds:.1f} s "
            f"({rate:,.0f} rows/s, the failover included)."
        )
        say(f"  Writes stopped for {published.standstill:.2f} s, then two nodes continued.")

        started = time.monotonic()
        await asyncio.to_thread(cluster.restart, published.killed)
        seconds = time.monotonic() - started
        caught_up = await wait_until_in_sync(bootstrap)
        say(
            f"{published.killed} is restarted: it served after {seconds:.1f} s and had caught up "
            f"{caught_up:.1f} s later."
        )

        started = time.monotonic()
        read = await read_back(engine)
        seconds = time.monotonic() - started
        say(f"Read {read.rows:,} rows back in {seconds:.1f} s ({read.rows / seconds:,.0f} rows/s).")
    compare(wanted, read)
    say(
        f"The topic equals the file: nothing lost, nothing twice, and the rows of each of "
        f"{len(read.by_key):,} aircraft are in order "
        f"({read.without_key.total():,} rows have no usable tail number)."
    )


# Start and end


def stop_on_signals() -> None:
    """Let SIGTERM and a closed terminal end the demo like Ctrl-C, so that everything is cleaned
    up."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)


def interrupt(_number: int, frame: FrameType | None) -> None:
    """Call the handler of Ctrl-C. That of `asyncio.run` cancels the task instead of raising an
    exception in the middle of the event loop's code."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):  # a background job ignores Ctrl-C
        raise KeyboardInterrupt
    handler(signal.SIGINT, frame)


def ignore_signals() -> None:
    """Ignore signals while the demo cleans up."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)


@contextmanager
def working_directory(wanted: Path | None) -> Iterator[Path]:
    """The wanted directory, which is kept, or a temporary one, which is removed."""
    if wanted is not None:
        wanted.mkdir(parents=True, exist_ok=True)
        if any(wanted.iterdir()):
            raise ConfigError(f"{wanted} is not empty; choose an empty directory for the demo")
        yield wanted
        return
    directory = Path(tempfile.mkdtemp(prefix="aegis-demo-"))
    try:
        yield directory
    finally:
        ignore_signals()
        shutil.rmtree(directory)


def run(data: Path, wanted: Path | None) -> None:
    """Run the whole demo. Raises an error if anything is wrong."""
    started = time.monotonic()
    expected = ledger_of(data)
    with working_directory(wanted) as directory:
        say(f"Starting {NODES} nodes in {directory} …")
        with running_cluster(directory) as (cluster, bootstrap):
            say(f"They serve at {bootstrap} ({time.monotonic() - started:.1f} s).")
            asyncio.run(show(cluster, bootstrap, data, expected))
    say(f"All nodes are stopped. The demo took {time.monotonic() - started:.1f} s.")


def main() -> int:
    """Parse the options, run the demo, and print errors as sentences."""
    parser = argparse.ArgumentParser(prog="tools/demo", description=__doc__.splitlines()[0])
    parser.add_argument(
        "--data",
        type=Path,
        default=SAMPLE,
        help="a CSV file of flights, also .gz (default: the sample in tests/data)",
    )
    parser.add_argument(
        "--dir",
        type=Path,
        default=None,
        help="an empty directory for the nodes, kept (default: a temporary one, removed)",
    )
    options = parser.parse_args()
    stop_on_signals()
    try:
        with interrupts.recovered():
            run(options.data, options.dir)
    except KeyboardInterrupt:
        say("demo: interrupted; its nodes are stopped.")
        return 130
    except (AegisError, BadInput, ComparisonFailed) as error:
        say("\n".join([f"demo: FAILED: {error}", *getattr(error, "__notes__", ())]))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
