"""Does the steps of a rebuild on one task, without any I/O; see `tables.rebuild`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.limits import STREAM_PAGE_ROWS
from aegis_cluster.stream.common.columns import Columns
from aegis_cluster.stream.operators.source_step import SourceStep
from aegis_cluster.stream.stores.state import entries, prefix_end, prefix_of, split_key
from aegis_cluster.stream.tables.base import RESULTS_TAG
from aegis_cluster.stream.tables.specs import is_derived

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.source_step import Records
    from aegis_cluster.stream.runtime.task import Task
    from aegis_cluster.stream.tables.captured import CapturedStep
    from aegis_cluster.stream.tables.rebuild import Load


def delete_stale(task: Task) -> int:
    """Delete a page of the state that was given up. Returns the number of its entries."""
    stale = task.rebuild.progress.stale
    former = task.rebuild.progress.former
    prefix = prefix_of(stale[-1], b"")
    # The keys that queries read sort last in a group-by's state.
    end = prefix + RESULTS_TAG if stale[-1] in former.values() else prefix_end(prefix)
    page = task.state.scan(prefix, end, STREAM_PAGE_ROWS)
    for key, _ in page:
        task.state.delete(key)
    if len(page) < STREAM_PAGE_ROWS:
        stale.pop()
    return len(page)


async def send_rows(task: Task) -> int:
    """Send the next page of a base's rows to the live tables that read it. Returns their number."""
    progress = task.rebuild.progress
    context = task.context
    base = task.step(progress.bases[0])
    base.flush()
    is_read = bool(base.next)  # views load its rows by themselves
    count = max(1, STREAM_PAGE_ROWS // base.row_weight)
    page = await base.rows_from(progress.cursor, count) if is_read else []
    batch = Columns.empty()
    watermark = context.watermark - base.delay
    for name, row in page:
        if row is not None:
            batch.add(split_key(name)[0], row, watermark, watermark, task.position - 1)
    for step, side in base.next.get(0, ()):
        if len(batch) and is_derived(step.node.spec):  # these do not change their rows in place
            await step.process(base.batch_for(step, batch), side)
    await task.settle()
    if len(page) == count:
        progress.cursor = page[-1][0] + b"\0"
    else:
        progress.bases = progress.bases[1:]
        progress.cursor = b""
    return len(page) * base.row_weight


async def has_fewer_rows(task: Task, count: int) -> bool:
    """Whether the captured tables together have fewer rows than this."""
    for step in task.captured:
        if (count := count - step.logged_rows) <= 0:
            return False
        prefix = task.state.prefix_of(step.node.number, RESULTS_TAG)
        for _ in entries(task.state, prefix):
            if (count := count - 1) <= 0:
                return False
            if count % STREAM_PAGE_ROWS == 0:
                await task.context.spill()
    return True


# ---- captured tables that lack rows


def loading(task: Task, load: Load) -> list[CapturedStep]:
    return [step for step in task.captured if step.node.name in load.steps]


async def begin_load(task: Task, load: Load, since: int, position: int) -> None:
    """Empty the tables, to read them from `since` on.

    position: where the task goes on.
    """
    task.rebuild.progress.intact.clear()
    if position != task.position:
        task.context.consistency.forget()
    # The offsets that the task has passed, and has to read again for these tables.
    load.behind = (min(since, position), position)
    task.position = position
    load.since = since
    for step in loading(task, load):
        await step.truncate()
    await task.settle()


async def read_behind(task: Task, load: Load, records: Records) -> None:
    """Give records that the task had passed to the tables that are being loaded."""
    sources = {step.node.inputs[0].node for step in loading(task, load)}
    records = task.decoded(records)
    for root in task.roots:
        if isinstance(root, SourceStep) and root.node.number in sources:
            await root.pass_on(records, task.time.watermark, 0, copies=False)
    await task.settle()


def end_load(task: Task, load: Load) -> None:
    if task.position == load.until and load.since:  # no change may mark this consistent point
        task.context.consistency.note(task.position)
    task.rebuild.progress.load = None


# ---- the end


def is_at_consistent_point(task: Task) -> bool:
    """Whether the task's tables are in a state that it may show."""
    consistency = task.context.consistency
    is_waiting = consistency.is_in_snapshot or consistency.is_postponed or consistency.receiving
    return consistency.is_at_consistent_point if consistency.captured else not is_waiting


async def become_ready(task: Task) -> None:
    """Send all rows to the later tasks, and notify them; unless a row fails."""
    progress = task.rebuild.progress
    progress.is_ready = True
    await task.settle()
    if is_at_consistent_point(task):
        task.repartitions.send_ready(progress.epoch)
    else:
        progress.is_ready = False


async def end_rebuild(task: Task) -> None:
    """Let the outputs send how their tables differ from what they have sent."""
    progress = task.rebuild.progress
    progress.is_active = False
    progress.writers = []
    await task.settle()
    progress.is_active = not is_at_consistent_point(task)
    if not progress.is_active:
        progress.stale = progress.numbers
        progress.former = {}
        progress.intact = []
        progress.is_distributed = False
        while progress.stale:
            delete_stale(task)
            await task.context.spill()
