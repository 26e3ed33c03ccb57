"""Brings the state of a task up to date with its deployment, before the task's steps are made.

The state of dropped steps is deleted, and due times move with a changed `grace` or `ttl`. These
changes are part of the task's next commit, so after a crash they are made again. A rebuild of live
(incrementally maintained) tables only begins here, and deletes their state a page at a time.

The rule it protects: a window whose result was sent stays closed, however long its grace becomes.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.deployments.conversion import VERSION_TAG, convert
from aegis_cluster.stream.deployments.deployment import is_live_shape
from aegis_cluster.stream.node_specs import StreamJoin
from aegis_cluster.stream.stores.state import (
    CHECKPOINT_KEY,
    CLOSED_UNTIL_TAG,
    NO_TIME,
    TIME_BYTES,
    entries,
    prefix_end,
    prefix_of,
    sortable_bytes,
    time_of,
)
from aegis_cluster.stream.stores.step_numbers import name_in
from aegis_cluster.stream.tables import logged
from aegis_cluster.stream.tables.consistency import was_at_consistent_point
from aegis_cluster.stream.tables.rebuild import NO_STEPS, Progress
from aegis_cluster.stream.tables.specs import (
    CapturedTable,
    GroupBy,
    TableOutput,
    View,
    is_derived,
    is_live,
)
from aegis_cluster.stream.topology import NodeOutput
from aegis_cluster.wire.values import pack, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.stores.state import TaskState
    from aegis_cluster.stream.topology import Node, Topology

GENERATION: Final = b"\xff\xffgeneration"
"""The key of the deployment's generation (version) that the state fits."""
COPY_STEP_NUMBERS: Final = range(0x8000, 0xFFFE)
"""The numbers of the steps' copies that a backfill uses."""

_GRACE: Final = re.compile(r" grace (\d+) ms(?: (?:inner|left|outer)$)?")
_TTL: Final = re.compile(r", kept (\d+) ms$")
_LINEAGE: Final = re.compile(r"(?<=TableOutput) of .*")
_DUE_AFTER_GRACE: Final = (b"w", b"f", b"p", b"e")
"""The key prefixes of the agendas (timer queues) of windows and joins."""


def can_become(old: str, new: str) -> bool:
    """Whether the state of one shape, or label, serves another. Keys that had no `ttl` have no
    time, and so cannot get one."""
    bare_old, bare_new = (_TTL.sub("", _GRACE.sub("", _LINEAGE.sub("", s))) for s in (old, new))
    return bare_old == bare_new and bool(_TTL.search(old) or not _TTL.search(new))


def migrate(state: TaskState, topology: Topology, topic: str, deployment: Deployment) -> None:
    """Change the state of a topic's task, unless it is of the deployment's generation."""
    generation = unpack(state.get(GENERATION) or pack(0))
    has_tables = topology.has_tables(topic)
    if generation == deployment.generation or not (topology.stateful(topic) or has_tables):
        return
    delete_steps(state, COPY_STEP_NUMBERS)
    # A rebuild's `epoch` is the generation that began it, and `stale` has the numbers of the steps
    # whose state it has yet to delete.
    progress = Progress.of(state)
    saved = state.get(CHECKPOINT_KEY)
    # The task's checkpoint: its next offset, its watermark, the watermarks of the upstream tasks
    # (`writers`), and its labels.
    position, watermark, writers, labels, *more = unpack(saved or pack([0, NO_TIME, {}, {}]))
    labels = {number: label for number, label in labels.items() if number not in NO_STEPS}
    if is_reset := deployment.reset > generation:  # it has left the state of outputs
        delete_steps(state, range(COPY_STEP_NUMBERS.stop, 0x10000))
        position = 0
        watermark = NO_TIME
        writers = {}
        more = []
        progress = Progress(progress.epoch, stale=progress.numbers)
    is_rebuilt = has_tables and deployment.rebuilt > progress.epoch
    steps = {node.name: node for node in topology.stateful(topic)}
    old = _old_results(state, progress, labels, steps) if position else {}
    for number, label in list(labels.items()):
        node = steps.get(name_in(label))
        is_gone = deployment.dropped.get(name_in(label), 0) > generation
        is_gone |= is_reset and not (node and isinstance(node.spec, TableOutput))
        is_gone |= deployment.rebuilt > generation and _is_rebuilt(topology, label, node)
        if node is not None and isinstance(node.spec, CapturedTable) and not is_gone:
            is_gone = not _fit_log(state, topology, node, int(number))
        if is_gone and is_rebuilt:
            progress.stale.append(int(number))
        elif is_gone:
            delete_steps(state, range(int(number), int(number) + 1))
        if is_gone:
            del labels[number]
        elif node is not None and not is_live(node.spec):
            versions = _missing_versions(state, node, int(number), generation, deployment)
            labels[number] = convert(state, node, int(number), label, versions)
    if is_rebuilt:
        kept = {*map(name_in, labels.values())}
        progress = _begun(progress, topology, topic, deployment, kept)
        progress.is_repeat = position > 0
        progress.former = {name: number for name, number in old.items() if name not in kept}
        progress.intact = sorted(old.keys() & kept)
    elif not has_tables:
        for stale in progress.numbers:
            delete_steps(state, range(stale, stale + 1))
        progress = Progress(progress.epoch)
    progress.save(state)
    if labels:
        watermark = _retime(state, topology.steps(topic), labels, watermark)
        state.put(CHECKPOINT_KEY, pack([position, watermark, writers, labels, *more]))
    elif saved is not None:  # the task may have gone on without state since
        state.delete(CHECKPOINT_KEY)
    state.put(GENERATION, pack(deployment.generation))


def _missing_versions(
    state: TaskState, node: Node, number: int, generation: int, deployment: Deployment
) -> list[int]:
    """Return the versions to which a step's state of this generation has yet to be converted."""
    reached = unpack(state.get(prefix_of(number, VERSION_TAG)) or pack(0))
    return sorted(
        version
        for version, since in deployment.conversions.get(node.name, {}).items()
        if since > generation and not (since in deployment.repeated and version <= reached)
    )


def _old_results(
    state: TaskState, progress: Progress, labels: Mapping[str, str], steps: Mapping[str, Node]
) -> dict[str, int]:
    """Return the numbers of the whole results that queries can read during the rebuild.

    A result is whole if it was committed at a transaction boundary of its source
    (`was_at_consistent_point`).
    """
    found = {}
    for number, label in labels.items():
        node = steps.get(name := name_in(label))
        is_queried = node is not None and isinstance(node.spec, CapturedTable | GroupBy | View)
        if not (node and is_queried and label.endswith(f" {node.spec.detail}")):
            continue
        if name in progress.former:
            found[name] = progress.former[name]
        elif name in progress.intact or (not progress.is_active and was_at_consistent_point(state)):
            found[name] = int(number)
    return found


def _fit_log(state: TaskState, topology: Topology, table: Node, number: int) -> bool:
    """Delete the log of a captured table that no view reads any more. Returns False if the table
    has its rows only there, while other steps need them."""
    # That log is in the task's state, and has the table's changes in batches for SQL views. The
    # `LOG_ONLY` entry says that the rows are not also stored by key.
    if state.get(prefix_of(number, logged.LOG_ONLY)) is not None:
        return logged.needs_only_log(topology, table)
    if not logged.log_readers(topology, table):
        for prefix in (prefix_of(number, tag) for tag in (logged.LOG_HEADER, logged.LOG_PAGES)):
            for name, _ in entries(state, prefix):
                state.delete(prefix + name)
    return True


def _is_rebuilt(topology: Topology, label: str, node: Node | None) -> bool:
    """Whether a rebuild gives up a step's state. An output keeps what it has sent to a stream."""
    if node is None or not is_live(node.spec):
        return is_live_shape(label.partition(": ")[2])
    if isinstance(node.spec, TableOutput):
        return any(is_derived(later.spec) for later in topology.fed_by(NodeOutput(node.number)))
    return is_derived(node.spec)


def _begun(
    before: Progress, topology: Topology, topic: str, deployment: Deployment, kept: set[str]
) -> Progress:
    """Return the beginning of a task's rebuild.

    kept: the steps that have state.
    """
    sides: dict[str, int] = {}
    for node in filter(lambda node: is_derived(node.spec), topology.stateful(topic)):
        for side, port in enumerate(node.inputs):
            base = topology.nodes[port.node]
            if base.is_stateful and not is_derived(base.spec):
                sides[base.name] = max(side, sides.get(base.name, 0))
    captured = [n.name for n in topology.stateful(topic) if isinstance(n.spec, CapturedTable)]
    loading = before.load.steps if before.load else []
    filled = {*kept, *deployment.fill.steps}
    progress = Progress(
        deployment.rebuilt,
        is_active=True,
        stale=before.numbers,
        # A row that finds its partner at once is joined only once.
        bases=sorted(filled & sides.keys(), key=lambda name: (-sides[name], name)),
        resent=[name for name, since in deployment.resent.items() if since > before.epoch],
        is_distributed=deployment.distributed > before.epoch
        or (before.is_active and before.is_distributed),
    )
    progress.reload([name for name in captured if name not in kept or name in loading])
    return progress


def delete_steps(state: TaskState, numbers: range) -> None:
    for key, _ in state.scan(
        prefix_of(numbers.start, b""), prefix_end(prefix_of(numbers[-1], b""))
    ):
        state.delete(key)


def _retime(state: TaskState, nodes: list[Node], labels: dict[str, str], watermark: int) -> int:
    """Move the due times of the kept steps, and renew their labels. Returns the new watermark."""
    kept = {
        node.number: (node, int(number), label)
        for number, label in labels.items()
        for node in nodes
        if can_become(label, node.label)
    }
    graces = {n: _ms(_GRACE, label) for n, (_, _, label) in kept.items() if _GRACE.search(label)}
    longer = {n: kept[n][0].spec.grace_ms - grace for n, grace in graces.items()}
    delays = _delays(nodes, graces)
    # A shorter grace makes windows due. No later step may pass their time before they are sent.
    lowered = max(NO_TIME, watermark + sum(min(0, ms) for ms in longer.values()))
    for n, (node, number, label) in kept.items():
        labels[str(number)] = node.label
        _change_ttl(state, number, _ms(_TTL, label), _ms(_TTL, node.label))
        if n in graces:
            for tag in _DUE_AFTER_GRACE:
                _shift(state, prefix_of(number, tag), longer[n])
            mark = max(watermark - delays[n], state.closed_until(number, watermark)) + longer[n]
            state.put(prefix_of(number, CLOSED_UNTIL_TAG), pack([lowered, mark]))
    return lowered


def _delays(nodes: list[Node], graces: Mapping[int, int]) -> dict[int, int]:
    """Return by how much each node's event time was behind the task's.

    graces: by kept node.
    """
    delays: dict[int, int] = {}
    added: dict[tuple[int, int], int] = {}
    for node in nodes:
        inputs = (delays.get(port.node, 0) + added.get(port, 0) for port in node.inputs)
        delays[node.number] = max(inputs, default=0)
        if node.number in graces:
            within = node.spec.within_ms + 1 if isinstance(node.spec, StreamJoin) else 0
            added[node.number, 0] = graces[node.number] + within
    return delays


def _change_ttl(state: TaskState, number: int, old_ms: int, new_ms: int) -> None:
    """Move the due times of a step's keys to a changed `ttl`.

    new_ms: 0 if keys no longer expire.
    """
    if old_ms == new_ms:
        return
    dues = prefix_of(number, b"d")
    agenda = prefix_of(number, b"x")
    if new_ms:
        _shift(state, agenda, new_ms - old_ms)
        rows = state.scan(dues, prefix_end(dues))
        state.put_many({key: pack(unpack(due) + new_ms - old_ms) for key, due in rows})
        return
    for key, _ in state.scan(dues, prefix_end(dues)) + state.scan(agenda, prefix_end(agenda)):
        state.delete(key)


def _shift(state: TaskState, agenda: bytes, by_ms: int) -> None:
    rows = state.scan(agenda, prefix_end(agenda)) if by_ms else []
    for key, _ in rows:
        state.delete(key)
    for key, value in rows:
        rest = key.removeprefix(agenda)
        due = time_of(rest[:TIME_BYTES]) + by_ms
        state.put(agenda + sortable_bytes(due) + rest[TIME_BYTES:], value)


def _ms(duration: re.Pattern[str], label: str) -> int:
    found = duration.search(label)
    return int(found[1]) if found else 0
