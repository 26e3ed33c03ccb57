"""Computes the differences between the stored deployment and a new topology, as a pure function.

A step's shape describes the settings on which its state depends, and `behind` names the steps and
sinks downstream of it. Live tables are maintained incrementally. Their outputs are steps that are
added implicitly (`is_automatic`) to send the changed rows.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec import structs

from aegis_cluster.stream.aggregates import Together
from aegis_cluster.stream.deployments import functions
from aegis_cluster.stream.deployments.conversion import form_in, kept_fields, with_form_of
from aegis_cluster.stream.deployments.deployment import (
    captured_feeds,
    sink_names,
    stored_steps,
    version_of,
)
from aegis_cluster.stream.deployments.exemptions import Exemptions
from aegis_cluster.stream.deployments.growth import needs_repartitions
from aegis_cluster.stream.deployments.migration import can_become
from aegis_cluster.stream.tables.specs import TableOutput, is_derived
from aegis_cluster.stream.topology import NodeOutput, Topology

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.deployment import Deployment, StoredStep
    from aegis_cluster.stream.settings import ProcessorSettings
    from aegis_cluster.stream.topology import Node


@dataclass(frozen=True)
class Diff:
    """Two versions of an application, and which of their steps with state are the same."""

    stored: Deployment
    topology: Topology
    settings: ProcessorSettings
    old: Mapping[str, StoredStep]
    """The stored steps, by name."""
    new: Mapping[str, StoredStep]
    """The steps of the topology, by name."""
    nodes: Mapping[str, Node]
    """The node of each new step."""
    gone: tuple[str, ...]
    """Old steps whose state no new step will use. One of the same name may begin anew."""
    kept: tuple[str, ...]
    """New steps that have the state of an old one."""
    new_sinks: frozenset[str]
    """The sinks that have not had the results which they will get."""
    is_revised: bool
    """Whether the application has asked to compute its live tables again."""
    is_rebuilt: bool
    """Whether the live tables are computed again from their current rows."""
    recomputed: frozenset[str] = frozenset()
    """The steps of streams that give up their state because of an edit."""
    distributed: frozenset[str] = frozenset()
    """The sources whose live tables have run in their only task, and that have grown."""
    is_correction: bool = False
    """Whether the edit only corrects the step at which the application has stopped."""

    @cached_property
    def exemptions(self) -> Exemptions:
        return Exemptions(self.settings, self.stored, self.new.values())

    @property
    def is_replaced(self) -> bool:
        """Whether this version has run before, and an edit has replaced it."""
        return _is_replaced(self.stored, self.settings, self.new)

    @property
    def new_outputs(self) -> tuple[str, ...]:
        """The outputs of live tables that do not know what was sent, and so send all rows."""
        outputs = (name for name, step in self.new.items() if step.is_output)
        return tuple(name for name in outputs if name not in self.kept)

    @property
    def edited(self) -> list[str]:
        """The steps of live tables that keep a state which other functions have computed."""
        if self.is_rebuilt:
            return []
        return [name for name in self.kept if _is_edited(self.old[name], self.new[name])]

    @cached_property
    def converted(self) -> dict[str, range]:
        """The kept steps whose state gets new versions, with these."""
        found = {n: range(self.old[n].version + 1, self.new[n].version + 1) for n in self.kept}
        return {name: versions for name, versions in found.items() if versions}

    @cached_property
    def added_fields(self) -> dict[str, list[str]]:
        """The kept aggregates of streams that get more fields, with these."""
        found = {}
        for name in (name for name in self.kept if not self.new[name].is_live):
            aggregator = self.nodes[name].aggregator
            kept = kept_fields(form_in(self.old[name].shape), aggregator)
            if kept and isinstance(aggregator, Together) and len(kept) < len(aggregator.parts):
                found[name] = [field for field in aggregator.parts if field not in kept]
        return found

    def edited_roles(self, name: str) -> list[str]:
        """Return the roles of the fingerprints in which the versions of a step differ."""
        now = self.new[name].functions
        stored = self.old[name].functions.items()
        return [role for role, before in stored if functions.differ(before, now.get(role, ""))]

    def is_edited(self, name: str) -> bool:
        return bool(self.edited_roles(name)) or name in self.added_fields

    @cached_property
    def accepted(self) -> set[str]:
        """The kept steps of streams whose state the application has accounted for."""
        if self.is_correction:
            return {*self.kept} - self.added_fields.keys()
        partial = self.exemptions.names("partial") & self.added_fields.keys()
        named = {*self.converted, *self.exemptions.names("keep")}.intersection(self.kept)
        named |= {name for name in partial if not self.edited_roles(name)}
        return named | {
            sink
            for name in named
            for sink in self.table_sinks_behind(name)
            if name in self.converted or self.is_edited(name) or not self.is_edited(sink)
        }

    def table_sinks_behind(self, name: str) -> list[str]:
        behind = self.new[name].behind
        return [sink for sink in self.kept if sink in behind and self.new[sink].is_table_sink]

    @cached_property
    def reshaped(self) -> set[str]:
        """The kept aggregates of streams whose state gets another form."""
        return {name for name in self.kept if self.adapted(name).shape != self.old[name].shape}

    @cached_property
    def edited_streams(self) -> list[str]:
        """The other steps of streams that keep a state which other functions have computed."""
        return [n for n in self.kept if self.is_edited(n) and n not in self.accepted]

    @cached_property
    def fingerprints(self) -> functions.StreamFingerprints:
        return functions.StreamFingerprints(self.topology)

    @cached_property
    def repartitioned(self) -> dict[str, str]:
        return self.fingerprints.of_repartitions()

    @property
    def edited_repartitions(self) -> set[str]:
        """The repartition topics whose records other functions have made."""
        stored = self.stored.repartitioned
        now = self.repartitioned.items()
        return {topic for topic, digest in now if functions.differ(stored.get(topic, ""), digest)}

    def is_moved(self, name: str) -> bool:
        """Whether a table sink has another database."""
        old = self.old[name]
        return old.is_table_sink and old.digest not in ("", self.new[name].digest)

    def has_other_converter(self, name: str) -> bool:
        old = self.old[name]
        new = self.new[name]
        return old.version == new.version and functions.differ(old.converter, new.converter)

    def adapted(self, name: str) -> StoredStep:
        """Return a kept step as it is once its state has been converted, or got the new fields."""
        old = self.old[name]
        is_converted = name in self.converted
        shape = with_form_of(self.nodes[name], old.shape, is_converted=is_converted)
        fields = {
            role: field
            for role, field in old.fields.items()
            if not (is_converted and role.startswith("value"))
        }
        return old if old.is_live else structs.replace(old, shape=shape, fields=fields)


def diff(
    stored: Deployment,
    topology: Topology,
    settings: ProcessorSettings,
    blank: Collection[str] = (),
    recomputed: frozenset[str] = frozenset(),
) -> Diff:
    """Compare two versions.

    topology: as `with_stored_names` returns it, with the step names of the stored deployment.
    blank: the table sinks whose databases lack their rows.
    recomputed: the result of `to_recompute`.
    """
    old = {step.name: step for step in stored.steps}
    new = {step.name: step for step in stored_steps(topology)}
    nodes = {node.name: node for node in topology.nodes if node.is_stateful}
    has_edited_tables = (
        settings.on_edit != "refuse"
        and not _is_replaced(stored, settings, new)
        and any(_is_edited(old[name], new[name]) for name in old if name in new)
    )
    is_revised = (
        settings.revision > stored.revision
        or not stored.is_deployed
        or any(_is_edited_view(step, new.get(name)) for name, step in old.items())
        or (has_edited_tables and settings.on_edit == "rebuild")
    )
    has_changed_tables = (
        is_revised or has_edited_tables or _live_table_steps(old) != _live_table_steps(new)
    )
    has_changed_tables |= any(
        name in recomputed or step.version > old[name].version
        for name, step in new.items()
        if name in old and nodes[name].number in topology.before_tables
    )

    distributed = _distributed(old, new, topology)

    # Each of these three reasons to give up state follows from those before it.
    removed = [
        name
        for name in old
        if name in recomputed
        or _is_removed(
            old[name], new.get(name), is_revised=is_revised or old[name].topic in distributed
        )
    ]
    replaced = _fed_by_results([old[name] for name in removed])
    remaining = old.keys() - removed
    stale_tables = []
    for name in old:
        if name in remaining and old[name].is_table_sink:
            writer = topology.nodes[nodes[name].inputs[0].node]
            if isinstance(writer.spec, TableOutput):  # one that stays sends the difference
                is_stale = writer.name not in remaining or (name in blank and has_changed_tables)
            else:
                is_stale = name in replaced
            if is_stale:
                stale_tables.append(name)
    served = {*stored.sinks, *old}.difference(removed, stale_tables)
    unread_outputs = [
        name
        for name in old
        if name in remaining
        and old[name].is_output
        and not feeds_live_tables(topology, nodes[name])
        and new[name].behind
        and served.isdisjoint(new[name].behind)
    ]
    gone = (*removed, *stale_tables, *unread_outputs)

    has_tables = any(step.is_live for step in new.values())
    has_lost_table = any(old[name].is_live for name in gone)
    return Diff(
        stored=stored,
        topology=topology,
        settings=settings,
        old=old,
        new=new,
        nodes=nodes,
        gone=gone,
        kept=tuple(name for name in new if name in old and name not in gone),
        new_sinks=frozenset(sink_names(topology) - ({*stored.sinks} - replaced)),
        is_revised=is_revised,
        is_rebuilt=has_tables and (has_changed_tables or has_lost_table),
        recomputed=recomputed,
        distributed=distributed,
    )


def mismatch(old: StoredStep, new: StoredStep) -> str | None:
    """Return why a new step cannot use the state of an old one."""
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


def feeds_live_tables(topology: Topology, step: Node) -> bool:
    # A derived step computes from other tables. `NodeOutput(n)` is the main output of node n.
    return any(is_derived(node.spec) for node in topology.fed_by(NodeOutput(step.number)))


def _distributed(
    old: Mapping[str, StoredStep], new: Mapping[str, StoredStep], topology: Topology
) -> frozenset[str]:
    """Only the number of its source's partitions moves such a step without changing its shape."""
    sources = {*topology.source_topics} - captured_feeds(topology)
    return frozenset(
        step.topic
        for name, step in old.items()
        if step.topic in sources and needs_repartitions([step.shape]) and name in new
        if new[name].shape == step.shape and new[name].topic in topology.repartitions
    )


def _is_edited(old: StoredStep, new: StoredStep) -> bool:
    return new.is_live and functions.differ(old.digest, new.digest)


def _is_replaced(
    stored: Deployment, settings: ProcessorSettings, new: Mapping[str, StoredStep]
) -> bool:
    return settings.revision == stored.revision and version_of(new.values()) in stored.replaced


def _is_edited_view(old: StoredStep, new: StoredStep | None) -> bool:
    """A view's text says all that it does, so an edit needs no new revision."""
    return old.is_view and (new is None or new.shape != old.shape)


def _is_removed(old: StoredStep, new: StoredStep | None, *, is_revised: bool) -> bool:
    """Whether a step is not in the new topology, or is one of a live table that cannot use its
    state and need not."""
    if new is None:
        return True
    may_drop_state = old.is_live and (old.is_automatic or is_revised)
    return may_drop_state and mismatch(old, new) is not None


def _fed_by_results(steps: Collection[StoredStep]) -> set[str]:
    """Return the steps and sinks that have had the results of these steps."""
    with_results = (step for step in steps if step.is_output or not step.is_automatic)
    return {name for step in with_results for name in step.behind}


def _live_table_steps(steps: Mapping[str, StoredStep]) -> set[tuple[str, str, str]]:
    return {(step.name, step.shape, step.topic) for step in steps.values() if step.is_live}
