"""Infers and checks the columns and keys ("shapes") of the tables in a topology.

What a function makes of a row is not known. Behind one, a field that has the name of a column is
only *likely* to be that column. So certain mistakes are refused, and likely ones get warnings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.text.hints import hint_with_choices
from aegis_cluster.errors import ConfigError
from aegis_cluster.schemas.catalog import ONLY_SIGNALS, POSTGRES, SQLITE, Column
from aegis_cluster.stream.aggregates import Avg, Count, Max, Min, Sum, Together
from aegis_cluster.stream.node_specs import Repartition, Source, WriteTable
from aegis_cluster.stream.sinks.table_sink import check_name
from aegis_cluster.stream.tables import column_types, logged, specs
from aegis_cluster.stream.tables.column_types import Field
from aegis_cluster.stream.topology import NodeOutput

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog, CatalogTable
    from aegis_cluster.stream.topology import Node, Topology

COMPUTED_KEY: Final = "a function"
"""The name of a field that a function computes."""


class Shape(NamedTuple):
    """The known columns and keys of a table.

    is_whole: its rows have no other fields.
    key: None: unknown.
    value: that of a table whose rows are single values.
    source: the table whose keys it has.
    is_typed: each value has its field's type, as in a view.
    """

    fields: Mapping[str, Field] = {}
    is_whole: bool = False
    key: tuple[Field, ...] | None = None
    value: Field | None = None
    source: CatalogTable | None = None
    is_typed: bool = False

    def after_function(self) -> Shape:
        fields = {name: field._replace(is_certain=False) for name, field in self.fields.items()}
        return Shape(fields, False, self.key, None, self.source)


class Refusal(NamedTuple):
    """Why a topology cannot run.

    feed: the one that lacks a name, which its connector may not have seen yet; empty for other
        reasons.
    views: the only steps that it concerns; none: all.
    """

    text: str
    feed: str = ""
    views: tuple[str, ...] = ()


class Shapes:
    """The shapes of all materialized ("live") tables of a topology, and what is wrong with it.

    catalogs: by feed; those without one are left out.
    partitions: of each feed.
    tables: for each `CapturedTable` of a feed with a catalog, its table; None if it does not exist.
    """

    def __init__(
        self, topology: Topology, catalogs: Mapping[str, Catalog], partitions: Mapping[str, int]
    ) -> None:
        self._topology = topology
        self._catalogs = catalogs
        self._partitions = partitions
        self._shapes: dict[NodeOutput, Shape] = {}
        self._feeds: dict[int, str] = {}
        """For each node, the feed of its first input."""
        self.tables: dict[int, CatalogTable | None] = {}
        self.refusals: list[Refusal] = []
        self.warnings: list[str] = []
        self.ways: dict[str, str] = {}
        """For each view, how it follows changes."""
        self.unless_stored: dict[str, str] = {}
        """The refusals of views that may only go on with the meaning that they have had."""
        for node in topology.nodes:
            first = self._feeds.get(node.inputs[0].node, "") if node.inputs else ""
            self._feeds[node.number] = getattr(node.spec, "feed", first)
            for output, shape in enumerate(self._outputs(node)):
                self._shapes[NodeOutput(node.number, output)] = shape

    def of_input(self, node: Node, side: int = 0) -> Shape:
        """Return the shape of the rows that a step gets, after its filters and maps."""
        shape = self._shapes.get(node.inputs[side], Shape())
        is_live = isinstance(node.spec, specs.TableSpec)
        if is_live and not all(
            transform.is_filter for transform in node.spec.inputs[side].transforms
        ):
            return shape.after_function()
        return shape

    def _outputs(self, node: Node) -> list[Shape]:
        match node.spec:
            case Source():
                self._check_source(node.spec)
            case specs.CapturedTable():
                return [self._captured(node)]
            case specs.LiveJoin():
                return [self._joined(node, self.of_input(node), self.of_input(node, 1))]
            case specs.GroupBy():
                return [self._grouped(node, self.of_input(node))]
            case specs.View():
                return [self._view_shape(node)]
            case WriteTable():
                return [self._written(node, self.of_input(node))]
            case specs.TableOutput() | specs.Route() | specs.Collect():
                return [self.of_input(node)]
            case Repartition():
                return [self.of_input(node, side) for side in range(len(node.inputs))]
        return []

    # ---- tables

    def _check_source(self, source: Source) -> None:
        """Warn of a stream of changes that stays empty. Its table may be created later."""
        reader = source.reader
        if reader is None or reader.is_table or not (catalog := self._catalogs.get(reader.topic)):
            return
        for name in (name for name in reader.parts if not {*name} & {*"*?["}):
            if not (found := catalog.named(name)):
                there = (table.full_name if "." in name else table.name for table in catalog.tables)
                self.warnings.append(
                    f"Feed {reader.topic} has no table {name!r}; {hint_with_choices(name, there)}"
                )
            elif obstacle := found[0].obstacle:
                self.warnings.append(f"Table {name} of feed {reader.topic} {obstacle}.")

    def _captured(self, node: Node) -> Shape:
        feed = node.spec.feed
        name = node.spec.table
        may_lack = node.spec.missing_ok
        if (catalog := self._catalogs.get(feed)) is None:
            return Shape()
        views: tuple[str, ...] = ()
        if logged.is_only_for_views(self._topology, node):
            views = tuple(view.name for view in logged.views_of(self._topology, node))
        if len(found := catalog.named(name)) < 2:
            self.tables[node.number] = found[0] if found else None
        if not found:
            there = (
                candidate.full_name if "." in name else candidate.name
                for candidate in catalog.tables
            )
            text = f"Feed {feed} has no table {name!r}; {hint_with_choices(name, there)}"
            if not views:
                text += " If a later migration creates it, read it with table(…, missing_ok=True)."
            if not may_lack:
                self.refusals += [Refusal(text, feed, views)]
            return Shape()
        if problem := next(self._problems(node, catalog, found), None):
            self.refusals.append(Refusal(f"Table {name} of feed {feed} {problem}.", feed, views))
            return Shape()
        table = found[0]
        fields = {
            column.name: Field(column, catalog.connector, table.full_name)
            for column in table.columns
        }
        key = tuple(fields.get(name, Field(Column(name))) for name in catalog.key_of(table))
        return Shape(fields, not may_lack, key, source=table)

    def _problems(self, node: Node, catalog: Catalog, found: list[CatalogTable]) -> Iterator[str]:
        feed = node.spec.feed
        may_lack_rows = logged.is_only_for_views(self._topology, node) and all(
            view.spec.origin for view in logged.views_of(self._topology, node)
        )
        table, *others = found
        if others:
            yield f"is both {table.full_name} and {others[0].full_name}. Name it with its schema"
        key = catalog.key_of(table)
        for part in catalog.parts(table):
            subject = "" if part is table else f"has rows in {part.full_name}, which "
            if part.obstacle and not (may_lack_rows and part.obstacle == ONLY_SIGNALS):
                yield subject + part.obstacle
            elif not part.record_key:
                yield (
                    f"{subject}has no primary key, or a DEFERRABLE one. Add one, or read it with"
                    " source()"
                )
            elif key and part.record_key != key and self._partitions.get(feed, 1) > 1:
                yield (
                    f"{subject}sends changes by ({', '.join(part.record_key)}), and not by the key"
                    f" ({', '.join(key)}), so they have no order in several partitions. Give it"
                    " that primary key and REPLICA IDENTITY DEFAULT, or the feed one partition"
                )
        if not key:
            yield "has no primary key, and its parts have no common one. Add one"
        sent = {column.name for column in table.columns}
        if any(part.record_key != key for part in catalog.parts(table)) and not {*key} <= sent:
            yield f"is captured without its key ({', '.join(key)}). List it in `columns`"

    def _field(self, node: Node, shape: Shape, by: Any, *, in_key: bool = True) -> Field:
        """Return the field that an argument names, and refuse one that no row has."""
        if not isinstance(by, str):
            return Field(Column(COMPUTED_KEY))
        is_known = shape.is_whole or shape.value is not None
        key = (shape.key or ()) if in_key and not shape.source else ()
        fields = {
            field.column.name: field._replace(is_certain=field.is_certain and is_known)
            for field in key
        }
        fields |= shape.fields
        if by not in fields and shape.is_whole:
            text = (
                f"{node.name} reads {by!r}, which its rows do not have;"
                f" {hint_with_choices(by, fields)}"
            )
            self.refusals.append(Refusal(text, self._feeds[node.number]))
        return fields.get(by, Field(Column(by)))

    # ---- joins

    def _joined(self, node: Node, left: Shape, right: Shape) -> Shape:
        on = tuple(self._field(node, left, by) for by in node.spec.by) or left.key
        if on is not None and right.key is not None:
            self._check_join(node, on, right, right.key)
        shared = left.fields.keys() & right.fields.keys()
        unclear = {n for n in shared if left.fields[n].column.type != right.fields[n].column.type}
        fields = {
            n: field for n, field in {**right.fields, **left.fields}.items() if n not in unclear
        }
        return left._replace(fields=fields).after_function()

    def _check_join(
        self, node: Node, on: Sequence[Field], right: Shape, key: Sequence[Field]
    ) -> None:
        owner = f" of {right.source.full_name}" if right.source else ""
        text = f"{node.name} joins ({_in_words(on)}) with the key ({_in_words(key)}){owner}"
        names, key_names = ([field.column.name for field in some] for some in (on, key))
        is_reordered = names != key_names and sorted(names) == sorted(key_names)
        order = f" Write on={key_names}, in the key's order." if is_reordered else ""
        if len(on) != len(key):
            single = [some[0] for some in (on, key) if len(some) == 1]
            if not any(field.may_be_tuple for field in single):
                text += ", which has another number of columns."
                self._report(text, is_certain=all(field.is_certain for field in single))
            return
        for foreign, other in zip(on, key, strict=True):
            if reason := column_types.mismatch(foreign, other):
                advice = order or " Join by the key, and convert values in a function for on=."
                is_certain = foreign.is_certain and other.is_certain
                self._report(f"{text}: {reason}.{advice}", is_certain=is_certain)
                return
        if targets := self._targets(node, on, right.source, key_names):
            advice = order or " A join finds rows only by their key; group_by() gives them another."
            text += f", but its foreign key refers to ({', '.join(targets)}).{advice}"
            self._report(text, is_certain=all(field.is_certain for field in on))
        elif right.source and on[0].table not in ("", right.source.full_name) and node.spec.by:
            if order:
                self.warnings.append(f"{text}, so its rows may not match.{order}")
            elif others := [n for n in names if n not in key_names and right.source.column(n)]:
                self.warnings.append(f"{text}, not with its column {others[0]}, which is no key.")

    def _targets(
        self, node: Node, on: Sequence[Field], other: CatalogTable | None, key: list[str]
    ) -> list[str]:
        """Return the columns to which these fields refer in another table, unless it is its key."""
        catalog = self._catalogs.get(self._feeds[node.number])
        tables = catalog.named(on[0].table) if catalog else []
        names = [field.column.name for field in on]
        found = [
            [reference.targets[reference.columns.index(name)] for name in names]
            for table in tables
            for reference in table.references
            if other and reference.table == other.full_name != table.full_name
            if sorted(reference.columns) == sorted(names) and len(reference.targets) == len(names)
        ]
        return [] if key in found or not found else found[0]

    def _report(self, text: str, *, is_certain: bool) -> None:
        if is_certain:
            self.refusals.append(Refusal(text))
        else:
            self.warnings.append(f"Unless a function changes these fields, no rows match: {text}")

    # ---- views

    def _view_shape(self, node: Node) -> Shape:
        # They need the extra `sql`.
        from aegis_cluster.stream.views import database, differences, inputs

        view = node.spec
        if view.origin is not None:  # the query is in the source database's dialect
            return self._view_in_source_dialect(node)
        found = (
            inputs.TableInput.of(source, self._catalogs) for source in view.sources if source.table
        )
        tables = [table for table in found if table is not None]
        needed = (column for table in tables for column in table.needed_by(view).columns)
        if rounded := [column.name for column in needed if column.is_rounded]:
            self.warnings.append(
                f"View {node.name} reads {', '.join(rounded)} as DOUBLE, which rounds. For exact"
                " results, give a numeric column a size of at most 38 digits, as in numeric(12, 2)."
            )
        if len(tables) < len(view.sources):  # later messages may widen the columns of a topic
            return Shape()
        if not all(table.columns for table in tables):  # its obstacle is reported already
            return Shape()
        try:
            # Let DuckDB bind the query, which gives the columns of its result.
            results, way = database.bind_view(view, tuple(table.columns for table in tables))
        except database.ViewError as error:
            text = f"View {node.name} is wrong. {error}."
            self.refusals.append(Refusal(text, view.feeds[0], (node.name,)))
            return Shape()
        self.ways[node.name] = way
        if tables and not view.has_dialect:
            self.warnings += differences.differences_of(view, self._catalogs)
            feed, *others = view.feeds  # no database answers for several
            if not others and (text := differences.refusal_of(view, self._catalogs[feed], rounded)):
                self.unless_stored[node.name] = text
        return _of_view(
            view, [Field(Column(result.name, result.declared), POSTGRES) for result in results]
        )

    def _view_in_source_dialect(self, node: Node) -> Shape:
        from aegis_cluster.stream.views.failures import ViewError

        view = node.spec
        (feed,) = view.feeds
        if feed not in self._catalogs:
            return Shape()
        try:
            plan = view.origin.plan(view, self._catalogs)
        except ViewError as error:
            self.refusals.append(
                Refusal(f"View {node.name} is wrong. {error}.", feed, (node.name,))
            )
            return Shape()
        self.ways[node.name] = plan.way
        is_exact = self._catalogs[feed].connector == POSTGRES
        columns = (Column(column.name, column.declared) for column in plan.columns)
        return _of_view(view, [Field(column, POSTGRES, is_exact=is_exact) for column in columns])

    def _written(self, node: Node, rows: Shape) -> Shape:
        """Refuse the columns of a view that a sink would fail at with its first row."""
        for name in rows.fields if rows.is_typed else ():
            try:
                check_name("column", name)
            except ConfigError as error:
                self.refusals.append(Refusal(f"{node.name}: {error} Rename it with AS."))
        return rows

    # ---- groups

    def _grouped(self, node: Node, rows: Shape) -> Shape:
        key = tuple(self._field(node, rows, by) for by in node.spec.by)
        aggregate = node.spec.aggregate
        if not isinstance(aggregate, Together):
            return Shape(key=key, value=self._result(node, rows, "value", aggregate))
        fields = {
            name: self._result(node, rows, name, part) for name, part in aggregate.parts.items()
        }
        return Shape(fields, True, key)

    def _result(self, node: Node, rows: Shape, name: str, aggregate: Any) -> Field:
        kind = type(aggregate)
        if kind not in (Count, Sum, Avg, Min, Max):
            return Field(Column(name))
        by = aggregate._by  # noqa: SLF001
        read = (rows.value if by is None else None) or self._field(node, rows, by, in_key=False)
        if kind is Count:
            return Field(Column(name, "bigint"), POSTGRES)
        column = read.column
        if kind in (Min, Max) and column.collation and read.connector != SQLITE:
            self.warnings.append(
                f"{node.name}: {kind.__name__}({column.name!r}) compares texts by their code"
                f" points, and the database by the collation {column.collation}."
            )
        declared = column.type
        if kind in (Sum, Avg):
            declared = column_types.of_total(read, is_mean=kind is Avg)
        connector = read.connector if kind in (Min, Max) else POSTGRES
        return Field(Column(name, declared, column.members), connector, "", read.is_certain)


def _of_view(view: specs.View, results: Sequence[Field]) -> Shape:
    fields = {result.column.name: result for result in results}
    key = tuple(fields[name] for name in view.key if name in fields)
    return Shape(
        fields, True, key or (Field(Column(specs.GENERATED_KEY, "text"), POSTGRES),), is_typed=True
    )


def _in_words(fields: Sequence[Field]) -> str:
    return ", ".join(map(str, fields))
