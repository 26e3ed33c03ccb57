"""Compares a topology with the stored one, and decides what becomes of each step's state.

The rule it protects: state is kept, or filled from the start of its sources. It is dropped, or
begins with less, only if the application names the step in `drop=` or `partial=`. Live tables need
neither: any change of theirs, and a higher revision, has them rebuilt from their current rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Literal, NamedTuple

from msgspec import structs

from aegis_cluster.errors import TopologyChanged
from aegis_cluster.stream.deployments import fill_paths, functions
from aegis_cluster.stream.deployments.deployment import (
    Fill,
    names_behind,
    sink_name,
    sink_names,
    stored_steps,
    table_sources,
    topic_of,
)
from aegis_cluster.stream.deployments.migration import can_become
from aegis_cluster.stream.event_time import PROCESSING_TIME
from aegis_cluster.stream.tables.planner import with_snapshot_steps
from aegis_cluster.stream.tables.specs import AwaitTable, SeenKeys, TableOutput, is_derived, is_live
from aegis_cluster.stream.topology import Port, TableLookup, Topology

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.deployment import Deployment, StoredStep
    from aegis_cluster.stream.deployments.sink_checks import SinkReport
    from aegis_cluster.stream.settings import ProcessorSettings
    from aegis_cluster.stream.topology import Node


@dataclass(frozen=True, slots=True)
class StepPlan:
    """What a start does with the state of one step.

    action: `"kept"`; `"filled"` from the start of its sources, or a live table from its
    current rows; `"partial"` if it lacks some of
    their records; `"dropped"`; or `"rejected"` if it does not fit the step. detail: for people.
    """

    name: str
    action: Literal["kept", "filled", "partial", "dropped", "rejected"]
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Plan:
    """What a start of a processor would do. refusals: the reasons for which it would be rejected,
    each with its remedy; empty if it would start. warnings: what may be a mistake."""

    application_id: str
    steps: tuple[StepPlan, ...]
    refusals: tuple[str, ...]
    warnings: tuple[str, ...] = ()


class Facts(NamedTuple):
    """How far the stored deployment has come.

    read: the sources of which it may have processed records. expired: the sources that have lost
    their first records. busy: the repartition topics that may have unprocessed records.
    blank: the table sinks whose databases lack their rows. whole: the sink topics that have all
    records that they have got, and at least one. empty: those that have none.
    """

    read: frozenset[str] = frozenset()
    expired: frozenset[str] = frozenset()
    busy: frozenset[str] = frozenset()
    is_filling: bool = False
    has_workers: bool = False
    now_ms: int = 0
    is_finalized: bool = False
    blank: frozenset[str] = frozenset()
    whole: frozenset[str] = frozenset()
    empty: frozenset[str] = frozenset()


def with_stored_topics(topology: Topology, stored: Deployment) -> Topology:
    """Give each repartition the topic behind which its steps have their state, or an unused one.
    The builder numbers repartitions in order, so a new one would rename those after it."""
    homes = {step.name: step.topic for step in stored.steps}
    nodes, free = list(topology.nodes), topology.possible_repartitions

    def claim(step: Node) -> int:
        """Streams need their state most. Of a rebuilt table, only its output has any."""
        if step.name not in homes or step.name.rpartition("/")[2].startswith("input-"):
            return 3
        return 0 if not is_live(step.spec) else 1 if isinstance(step.spec, TableOutput) else 2

    steps = {topic: sorted(topology.stateful(topic), key=claim) for topic in topology.repartitions}
    for topic in sorted(steps, key=lambda topic: min(map(claim, steps[topic]), default=3)):
        node = topology.repartitions[topic]
        found = [homes[step.name] for step in steps[topic] if homes.get(step.name) in free]
        found += [unused for unused in free if unused not in stored.repartitions]
        if not found:
            raise TopologyChanged(
                f"{topology.application_id} has used up the names for repartition topics. `aegis"
                f" stream reset {topology.application_id}` frees them, and deletes its state."
            )
        nodes[node.number] = replace(node, name=free.pop(found[0]))
    return Topology(topology.application_id, tuple(nodes))


def _with_stored_outputs(topology: Topology, stored: Deployment) -> Topology:
    """Give each output the name under which it knows what it has sent, though its table may have
    changed. Release 0.4 adds the table's name to that of one behind a repartition, so a new one
    gets such a name too, for a rollback."""
    left = {step.name: step.behind for step in stored.steps if step.is_output}
    later = {node.number for topic in topology.repartitions for node in topology.stateful(topic)}
    nodes, new = list(topology.nodes), []
    for node in (node for node in topology.nodes if isinstance(node.spec, TableOutput)):
        if found := [name for name in left if node.name in (name, name.rpartition("/")[0])]:
            del left[found[0]]
            nodes[node.number] = replace(node, name=found[0])
        else:
            new.append(node)
    readers = [names_behind(topology, node) if left else () for node in new]
    for node, own in zip(new, readers, strict=True):
        name = f"{node.name}/{node.spec.inputs[0].lineage}" if node.number in later else node.name
        found = [old for old, behind in left.items() if behind == own and "/changes" in old]
        is_successor = own and "/changes" in name and len(found) == readers.count(own) == 1
        nodes[node.number] = replace(node, name=found[0] if is_successor else name)
    return Topology(topology.application_id, tuple(nodes))


class Comparison:
    """The result of a comparison. topology: the one to run. deployment: the one to store, if the
    plan has no refusals."""

    def __init__(
        self, topology: Topology, settings: ProcessorSettings, stored: Deployment, facts: Facts
    ) -> None:
        names = {step.name for step in stored.steps}
        topology = with_snapshot_steps(topology, names, may_add=facts.is_finalized)
        self.topology = with_stored_topics(_with_stored_outputs(topology, stored), stored)
        self._app = topology.application_id
        self._settings, self._stored, self._facts = settings, stored, facts
        self._nodes = {node.name: node for node in self.topology.nodes if node.is_stateful}
        self._old = {step.name: step for step in stored.steps}
        self._new = {step.name: step for step in stored_steps(self.topology)}
        self._is_revised = settings.revision > stored.revision or not stored.is_deployed
        self._is_revised |= any(map(self._is_edited_view, stored.steps))
        self._refusals: list[str] = []
        self._gone = [name for name in self._old if self._is_gone(name)]
        dropped = (self._old[name] for name in self._gone)
        replaced = {n for s in dropped if s.is_output or not s.is_automatic for n in s.behind}
        self._gone += [name for name in self._old if self._is_stale_table(name, replaced)]
        self._gone += [name for name in self._old if self._has_new_readers(name)]
        self._kept = [name for name in self._new if name in self._old and name not in self._gone]
        self._new_sinks = sink_names(topology) - ({*stored.sinks} - replaced)
        self._is_rebuilt = self._needs_rebuild()
        outputs = [n for n, step in self._new.items() if step.is_output and n not in self._kept]
        self._fill = Fill(outputs=tuple(outputs))
        steps = [self._drop(name) for name in self._gone if name not in self._new]
        steps += [self._step(name) for name in self._new]
        self.deployment = self._deployment()
        self._refusals = self._refusals or [*self._unfinished_work()]
        known = self._old | self._new
        shown = (
            s
            for s in steps
            if not known[s.name].is_automatic or s.action in ("partial", "rejected")
        )
        self.plan = Plan(self._app, tuple(shown), tuple(self._refusals), (*self._warnings(),))

    def judge_sinks(self, report: SinkReport) -> None:
        """Add to the plan what the databases of the table sinks have shown."""
        refusals = [*report.refusals]
        for name, why in report.blank.items():
            old, writer = self._old.get(name), self._nodes[name].inputs[0].node
            is_moved = old is not None and old.digest not in ("", self._new[name].digest)
            if name in self._kept and (is_moved or name in report.lost):
                remedy = f"run `aegis stream reset {self._app}`"
                if is_live(self.topology.nodes[writer].spec):
                    remedy = f"give the StreamProcessor revision={self._stored.revision + 1}"
                refusals.append(f"{why} To write all its rows again, {remedy}.")
        self.plan = replace(
            self.plan,
            refusals=(*self.plan.refusals, *refusals),
            warnings=(*self.plan.warnings, *report.warnings),
        )

    @property
    def is_about_state(self) -> bool:
        """Whether a reset would remove a refusal."""
        return bool(self._refusals)

    # ---- live tables

    def _is_edited_view(self, old: StoredStep) -> bool:
        """A view's text says all that it does, so an edit needs no new revision."""
        new = self._new.get(old.name)
        return old.shape.startswith("View ") and (new is None or new.shape != old.shape)

    def _is_gone(self, name: str) -> bool:
        """Whether a step is not in the new topology, or is one of a live table that cannot use its
        state and need not."""
        old, new = self._old[name], self._new.get(name)
        if new is None:
            return True
        is_free = old.is_live and (old.is_automatic or self._is_revised)
        return is_free and _mismatch(old, new) is not None

    def _is_stale_table(self, name: str, replaced: set[str]) -> bool:
        """Whether a table sink has to be written again: it has rows of a replaced step, or none."""
        if name not in self._new or not self._old[name].is_table_sink:
            return False
        writer = self.topology.nodes[self._nodes[name].inputs[0].node]
        if isinstance(writer.spec, TableOutput):  # one that stays sends the difference
            is_blank = name in self._facts.blank and self._has_changed_tables()
            return writer.name not in self._old or writer.name in self._gone or is_blank
        return name in replaced

    def _has_new_readers(self, name: str) -> bool:
        """Whether nothing behind an output has had its rows, so that it has to send them all."""
        if name in self._gone or not self._old[name].is_output or self._is_inner(name):
            return False
        had = {*self._stored.sinks, *self._old} - {*self._gone}
        return bool(self._new[name].behind) and not had.intersection(self._new[name].behind)

    def _is_inner(self, name: str) -> bool:
        """Whether a step feeds other steps of live tables."""
        return any(is_derived(n.spec) for n in self.topology.fed_by(Port(self._nodes[name].number)))

    def _has_changed_tables(self) -> bool:
        old, new = (
            {(step.name, step.shape, step.topic) for step in steps.values() if step.is_live}
            for steps in (self._old, self._new)
        )
        return self._is_revised or old != new

    def _needs_rebuild(self) -> bool:
        has_tables = any(step.is_live for step in self._new.values())
        has_lost = any(self._old[name].is_live for name in self._gone)
        return has_tables and (self._has_changed_tables() or has_lost)

    def _live(self, name: str) -> StepPlan:
        node, new, old = self._nodes[name], self._new[name], self._old.get(name)
        if old and name in self._kept and (misfit := _mismatch(old, new)):
            self._refusals.append(
                f"Step {name!r} cannot use its state: {misfit}. To compute it again, give the"
                f" StreamProcessor revision={self._stored.revision + 1}. Or give the step another"
                f" name, and add drop=[{name!r}]."
            )
            return StepPlan(name, "rejected", misfit)
        if new.is_output and name not in self._kept and (why := self._obstacle_of_output(node)):
            self._refusals.append(why)
            return StepPlan(name, "rejected", "it cannot send the difference")
        if name in self._kept and not (self._is_rebuilt and is_derived(node.spec)):
            return StepPlan(name, "kept")
        return StepPlan(name, "filled", "from the current rows")

    def _obstacle_of_output(self, output: Node) -> str | None:
        """Return why an output that does not know what was sent cannot simply send all rows."""
        if self._is_inner(output.name):
            return None
        for node in self.topology.behind([output]):
            if node.name in self._kept and not is_live(node.spec):
                return (
                    f"Step {node.name!r} would get the rows of a changed table twice. To compute it"
                    f" again, give it another name, and add drop=[{node.name!r}] to the"
                    " StreamProcessor."
                )
        old = self._old.get(output.name)
        used = [sink for sink in (old.behind if old else ()) if sink.startswith("topic ")]
        used = [sink for sink in used if sink.removeprefix("topic ") not in self._facts.empty]
        if used and output.name not in self._settings.drop:
            return (
                f"Other tasks would write to {_listed(used)}, and not know which of its rows to"
                f" delete. Use a new or empty topic. To keep these rows, add drop=[{output.name!r}]"
                " to the StreamProcessor."
            )
        return None

    def _warnings(self) -> Iterator[str]:
        edited = [name.partition("/")[0] for name in self._edited()]
        if edited:
            yield (
                f"A function of {_listed(edited)} has changed, but the revision has not, so earlier"
                " rows keep their results. To compute them again, give the StreamProcessor"
                f" revision={self._stored.revision + 1}."
            )

    def _edited(self) -> list[str]:
        """Return the steps of live tables whose state is from other functions."""
        kept = [] if self._is_rebuilt else [name for name in self._kept if self._new[name].is_live]
        return [n for n in kept if functions.differ(self._old[n].digest, self._new[n].digest)]

    def _resent(self) -> list[str]:
        """Return the outputs whose sinks may have been emptied along with a reset."""
        whole = {f"topic {topic}" for topic in self._facts.whole}
        outputs = [] if self._stored.is_deployed else map(self._new.__getitem__, self._kept)
        return [step.name for step in outputs if step.is_output and not {*step.behind} <= whole]

    # ---- each step

    def _step(self, name: str) -> StepPlan:
        if self._new[name].is_live:
            return self._live(name)
        return self._keep(name) if name in self._kept else self._add(name)

    def _drop(self, name: str) -> StepPlan:
        old = self._old[name]
        is_free = old.is_automatic or old.is_table_sink or (old.is_live and self._is_revised)
        if name in self._settings.drop or is_free:
            return StepPlan(name, "dropped")
        revise = f", or revision={self._stored.revision + 1}" if old.is_live else ""
        self._refusals.append(
            f"Step {name!r} has state, and is not in this topology. If it has another name or place"
            f" now, give it name={name!r}. To give up its state, add drop=[{name!r}] to the"
            f" StreamProcessor{revise}."
        )
        return StepPlan(name, "dropped", "only with drop=")

    def _keep(self, name: str) -> StepPlan:
        old, new = self._old[name], self._new[name]
        if misfit := _mismatch(old, new):
            self._refusals.append(
                f"Step {name!r} cannot use its state: {misfit}. To compute it again, give the step"
                f" another name, and add drop=[{name!r}] to the StreamProcessor."
            )
            return StepPlan(name, "rejected", misfit)
        if missed := self._missed_by(old, new):
            return self._partial(
                name, f"it now also reads {_listed(missed)}, which was read before"
            )
        return StepPlan(name, "kept", "" if old.shape == new.shape else f"becomes {new.shape}")

    def _missed_by(self, old: StoredStep, new: StoredStep) -> list[str]:
        """Return the new origins of a step's state whose records have gone by already. A
        live table sends the difference."""
        node = self._nodes[new.name]
        first = int(isinstance(node.spec, TableLookup))
        outputs = [name for name, step in self._new.items() if step.is_output]
        if outputs and not fill_paths.paths_to(self.topology, node, self._facts.read, outputs):
            return []
        return [
            origin.removesuffix(" *")
            for before, now in zip(old.inputs[first:], new.inputs[first:], strict=False)
            for origin in now
            if topic_of(origin) in self._facts.read
            and not any(origin == known or fnmatchcase(origin, known) for known in before)
        ]

    def _add(self, name: str) -> StepPlan:
        if other := self._confusable_with(name):
            self._refusals.append(
                f"Step {name!r} is new, and {other!r} may have been another step, since steps"
                f" without a name are known by their place only. Give name={other!r} to the step"
                " that has this state, and another name to the new one."
            )
            return StepPlan(name, "rejected", "it needs a name")
        node = self._nodes[name]
        edges = fill_paths.paths_to(self.topology, node, self._facts.read, self._fill.outputs)
        if not edges or isinstance(node.spec, AwaitTable):
            return StepPlan(name, "filled", "as its sources are read")
        if obstacle := self._obstacle(edges):
            return self._partial(name, f"it cannot be filled, because {obstacle}")
        sources = fill_paths.sources_of(self.topology, edges)
        topics = self._facts.read & {topic for source in sources for topic in source.topics}
        sinks = set() if isinstance(node.spec, SeenKeys) else self._sinks_of(name, edges)
        self._fill = Fill(
            _joined(self._fill.steps, [name]),
            _joined(self._fill.topics, topics),
            _joined(self._fill.sinks, sinks),
            self._fill.outputs,
        )
        if expired := topics & self._facts.expired:
            return self._partial(name, f"the first records of {_listed(expired)} are deleted")
        results = f"; results go to {_listed(sinks)}" if sinks else ""
        return StepPlan(name, "filled", f"from the start of {_listed(topics)}{results}")

    def _needs_all_rows(self, node: Node) -> bool:
        """Whether the old records of a step would pass a live table, which a gap leaves wrong."""
        edges = fill_paths.paths_to(self.topology, node, self._facts.read, self._fill.outputs)
        is_filled = node.name in self._fill.steps or self._new[node.name].is_table_sink
        return is_filled and any(is_live(self.topology.nodes[edge.node].spec) for edge in edges)

    def _partial(self, name: str, why: str) -> StepPlan:
        step = self._new[name]
        partial = self._settings.partial
        if name not in partial and step.is_automatic and self._has_owner(step):
            return StepPlan(name, "filled")
        if self._needs_all_rows(self._nodes[name]):
            self._refusals.append(
                f"Step {name!r} needs all rows of its table, but {why}. Stop the workers, and run"
                f" `aegis stream reset {self._app}`."
            )
            return StepPlan(name, "rejected", why)
        if name not in partial:
            self._refusals.append(
                f"Step {name!r} would lack earlier records: {why}. To do without them, add"
                f" partial=[{name!r}] to the StreamProcessor."
            )
        return StepPlan(name, "partial", why)

    def _has_owner(self, step: StoredStep) -> bool:
        """Whether an automatic step serves a new one of the application, which is judged itself."""
        new = (s for s in self._new.values() if s.name not in self._old and not s.is_automatic)
        return any(other.name in step.behind or step.name in other.behind for other in new)

    def _confusable_with(self, name: str) -> str | None:
        """Return a kept step whose place, and so whose state, a new step may have taken."""
        new = self._new[name]
        for other in map(self._new.__getitem__, self._kept):
            by_place = all(self._nodes[n].is_known_by_place for n in (name, other.name))
            if by_place and (other.topic == new.topic or can_become(other.shape, new.shape)):
                return other.name
        return None

    def _obstacle(self, edges: set[fill_paths.Edge]) -> str | None:
        """Return why old records cannot go along these edges."""
        topology = self.topology
        reached = fill_paths.behind_repartitions(topology, edges)
        if not any(is_live(topology.nodes[edge.node].spec) for edge in edges):
            # A rebuilt table takes the rows of a new step, and sends only the difference.
            live = [node for node in reached if self._is_rebuilt and is_live(node.spec)]
            spared = {node.number for node in (*live, *topology.behind(live))}
            reached = [node for node in reached if node.number not in spared]
        for node in reached:
            if node.name in self._kept:
                return f"step {node.name!r} would get them twice"
            if sink_name(node) not in {"", *self._new_sinks}:
                return f"{sink_name(node)} would get them twice"
        times = [source.timestamp for source in fill_paths.sources_of(topology, edges)]
        is_timed = any(topology.nodes[edge.node].follows_event_time for edge in edges)
        if is_timed and PROCESSING_TIME in times:
            return "their processing time is not stored"
        return None

    def _sinks_of(self, name: str, edges: set[fill_paths.Edge]) -> set[str]:
        """Return the sinks that get results while a step is filled."""
        paths = fill_paths.paths_to_sinks(self.topology, self._nodes[name], self._new_sinks)
        nodes: list[Node] = [self.topology.nodes[edge.node] for edge in paths]
        nodes += fill_paths.behind_repartitions(self.topology, edges)
        return {*map(sink_name, nodes)} - {""}

    # ---- the whole

    def _deployment(self) -> Deployment:
        stored, topology = self._stored, self.topology
        # The state is still that of the earlier functions, so the next start warns again.
        edited = {
            name: structs.replace(self._new[name], digest=self._old[name].digest)
            for name in self._edited()
        }
        deployment = structs.replace(
            stored,
            revision=self._settings.revision,
            is_deployed=True,
            steps=tuple((self._new | edited).values()),
            sources=tuple(topology.source_topics),
            tables=table_sources(topology),
            sinks=_joined(stored.sinks, sink_names(topology)),
            repartitions=_joined(stored.repartitions, topology.repartitions),
        )
        if deployment.places == stored.places and not self._is_rebuilt:
            return deployment
        generation = stored.next_generation(self._facts.now_ms)
        dropped = stored.dropped | dict.fromkeys(self._gone, generation)
        histories = {name: generation for name, step in self._new.items() if step.is_table_sink}
        histories |= {name: old for name, old in stored.histories.items() if name in self._kept}
        return structs.replace(
            deployment,
            generation=generation,
            fill=self._fill,
            dropped=dropped,
            histories=histories,
            rebuilt=generation if self._is_rebuilt else stored.rebuilt,
            resent=stored.resent | dict.fromkeys(self._resent(), generation),
            is_guarded=stored.is_guarded or self._is_rebuilt,
        )

    def _unfinished_work(self) -> Iterator[str]:
        """Yield a refusal for all that the previous version has to finish first."""
        stored, facts = self._stored, self._facts
        if stranded := [topic for topic in sorted(facts.busy) if self._is_rerouted(topic)]:
            yield (
                f"Records in {_listed(stranded)} would miss their steps. Run the previous version"
                " until it has processed all records, and stop it."
            )
        if self.deployment.generation == stored.generation:
            return
        if facts.is_filling and (filling := {*stored.fill.steps} - {*self._gone}):
            yield (
                f"The state of {_listed(filling)} is still being filled. Run the previous version"
                " until it has processed all records."
            )
        # Release 0.4 stores no digests, and would take the records of a rebuild for its own.
        routes = [step for step in stored.steps if step.shape.startswith("Route")]
        is_blind = self._is_rebuilt and any(not step.digest for step in routes)
        if facts.has_workers and (is_blind or not stored.is_deployed):
            yield (
                "Workers of an earlier release are running, and would not notice that the steps"
                " have changed. Stop them first."
            )

    def _is_rerouted(self, topic: str) -> bool:
        """Whether the records in a repartition topic are owed to steps or sinks that remain, and
        would no longer come to them in the same way."""
        old, new = (
            next((step for step in steps.values() if step.topic == topic), None)
            for steps in (self._old, self._new)
        )
        if old is None or (old.is_live and self._is_rebuilt):
            return False
        if new is not None and new.name == old.name:
            streams = {name for name in self._kept if not self._new[name].is_live}
            return bool(old.inputs and ({*old.behind} ^ {*new.behind}) & streams)
        remaining = {*self._kept, *sink_names(self.topology)} - {*self._fill.sinks}
        return new is not None or bool(remaining.intersection(old.behind))


def _mismatch(old: StoredStep, new: StoredStep) -> str | None:
    if not can_become(old.shape, new.shape):
        return f"it was {old.shape!r} and is {new.shape!r}"
    if old.topic != new.topic:
        return f"it ran in the tasks of {old.topic}, and would run in those of {new.topic}"
    for role, before in old.fields.items():
        if (now := new.fields.get(role, before)) != before:
            return (
                f"its {role} was {before} and is {now} (if they have the same values, read"
                " these with a function)"
            )
    return None


def _joined(some: Iterable[str], more: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({*some, *more}))


def _listed(names: Iterable[str]) -> str:
    return ", ".join(sorted({*names}))
