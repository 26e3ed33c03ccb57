"""Encodes the messages of repartition topics, and sends a task's watermarks and stamps to them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.client.message import to_row
from aegis_cluster.stream.operators.context import Context, SentWatermark
from aegis_cluster.stream.stores.state import NO_TIME
from aegis_cluster.wire.values import pack, pack_record

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.steps import Step

WATERMARK_KIND: Final = -1
"""The kind of a watermark in a repartition topic. Other kinds are records, and give the number of
the input."""

PLAIN_FIELDS: Final = 4
"""The fields of a record without a window, headers or an epoch."""
ONLY_A_STAMP: Final = pack([WATERMARK_KIND, "", NO_TIME])
"""A message that only carries its writer's stamp. Earlier releases take it for an old watermark."""
OF_FIRST_INPUT: Final = b"\x94\x00", b"\x96\x00", b"\x97\x00"
"""How `packed_record` begins for output 0."""
MORE_AT: Final = 6
"""The field with a record's epoch, provenance or own mark."""
TRACE_AT: Final = 7
"""The field at which a record's `Trace` begins."""


class Trace(NamedTuple):
    """Says how a record can be made again.

    version: of the steps that have made it; see `Deployment.record_versions`.
    log, offset: of the source's message.
    first, stop: the slice of that message's results for which the record stands. The last record
        stands for all further ones, since edited steps may give more.
    """

    version: int
    log: int
    offset: int
    first: int = 0
    stop: int | None = None


def trace_of(row: list[Any]) -> Trace | None:
    return Trace(*row[TRACE_AT:]) if len(row) > TRACE_AT else None


def traces_of(version: int, log: int, origins: list[int]) -> list[tuple[int | None, ...]]:
    """Return the traces of the records with these origins, as they are stored."""
    counts = Counter(origins)
    if len(counts) == len(origins):
        return [(version, log, origin) for origin in origins]
    return [
        (version, log, origin, n, None if n + 1 == count else n + 1)
        for origin, count in counts.items()
        for n in range(count)
    ]


def packed_mark(writer: str, mark: int) -> bytes:
    """Encode a watermark for a repartition topic."""
    return pack([WATERMARK_KIND, writer, mark])


def ready_name(writer: str, epoch: int) -> str:
    """Return the name under which a writer says, by a watermark that means nothing, that it is
    ready for a rebuild."""
    return f"{epoch}@{writer}"


def ready_in(name: str) -> tuple[str, int] | None:
    """Return the writer and epoch of a `ready_name`."""
    epoch, _, writer = name.partition("@")
    return (writer, int(epoch)) if writer else None


def packed_record(
    output: int,
    key: Any,
    value: Any,
    time: int,
    window: Any = None,
    headers: Any = None,
    epoch: int = 0,
    provenance: list[Any] | None = None,
    trace: Sequence[int | None] = (),
    mark: int | None = None,
    pack_row: Callable[[Any], bytes] = pack_record,
) -> bytes:
    """Encode a record for a repartition topic.

    epoch: of the rebuild that has computed it.
    provenance: for its dead letter. It takes the place of the epoch, which only rows have.
    mark: its own mark, if it needs one. That takes the same place, in a dict if with a provenance.

    Raises `UnsupportedPayload`.
    """
    more: Any = epoch or provenance or 0
    if mark is not None:
        more = {"mark": mark, "provenance": provenance} if provenance or not mark else mark
    if not (window or headers or more):
        if trace:
            return pack_row([output, key, value, time, None, [], 0, *trace])
        return pack_row([output, key, value, time])
    record = [output, key, value, time, window, to_row(b"", 0, None, headers)[3] if headers else []]
    if more or trace:
        record += [more, *trace]
    return pack_row(record)


def own_mark_of(row: list[Any]) -> int | None:
    """Return the own mark of a stream's record, if it has one."""
    more = row[MORE_AT] if len(row) > MORE_AT else None
    mark = more["mark"] if type(more) is dict else more or None
    return mark if type(mark) is int else None


class Repartitions:
    """The steps of one task that write to repartition topics.

    ordered: those before a join with a table.
    timed: those of them whose watermarks have to keep their place among the records.
    """

    def __init__(self, context: Context, steps: list[Step], ordered: Mapping[str, bool]) -> None:
        topics = {step: context.topology.repartition_topic(step.node) for step in steps}
        self.steps = steps
        self.ordered = [step for step in steps if topics[step] in ordered]
        self.timed = [step for step in steps if ordered.get(topics[step])]
        self.followed: dict[int, int] = {}
        """Watermarks of an idle task that only one of these steps passes on, by node."""
        self._context = context
        self._marks: dict[int, int] = {}
        self._stamp = 0

    def new_marks(self, steps: list[Step]) -> list[SentWatermark]:
        """Return the watermarks that these steps have not sent yet."""
        watermark = self._context.watermark
        stamp = self._context.stamp
        times = (max(watermark - s.delay, self.followed.get(s.node.number, NO_TIME)) for s in steps)
        marks = (
            SentWatermark(step.node, time, stamp) for step, time in zip(steps, times, strict=True)
        )
        return [new for new in marks if new.mark > self._marks.get(new.node.number, NO_TIME)]

    def first_marks(self) -> list[SentWatermark]:
        """Return the watermarks for a new task that takes over keys of this one."""
        context = self._context
        return [
            SentWatermark(
                step.node, max(context.watermark - step.delay, NO_TIME + 1), context.stamp
            )
            for step in self.steps
        ]

    def send_marks(self, steps: list[Step]) -> None:
        for marked in self.new_marks(steps):
            self._marks[marked.node.number] = marked.mark
            self._context.output.sent.append(marked)

    def send_ready(self, epoch: int) -> None:
        """Notify the tasks of later tables that they have all rows of this one."""
        context = self._context
        nodes = (s.node for s in self.steps if s.node.number in context.topology.before_tables)
        context.output.sent += [
            SentWatermark(node, NO_TIME, context.stamp, epoch) for node in nodes
        ]

    def send_progress(self) -> None:
        """Send all new watermarks, and a new stamp."""
        self.send_marks(self.steps)
        if (stamp := self._context.stamp) > self._stamp:
            self._stamp = stamp
            self._context.output.sent += [
                SentWatermark(s.node, NO_TIME, stamp) for s in self.ordered
            ]
