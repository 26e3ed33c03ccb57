"""A topic as a table, whose columns are those of all its records.

The idea: a reading assumes the columns of a few records, and checks each further record against
them. If one does not fit, the table learns from all, and the reading begins again. If a reading has
left records out, they are checked after it. So the usual query reads a topic once.

The rule it protects: an answer is given only under columns that every record has confirmed. The one
exception is a query for a part of a large topic, and its answer says so.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from aegis_cluster.errors import Misuse, SubjectKeyMissing
from aegis_cluster.limits import MIB
from aegis_cluster.query import events, remarks
from aegis_cluster.query.bounds import Bounds
from aegis_cluster.query.captured import declared_columns
from aegis_cluster.query.decoding import Decoding
from aegis_cluster.query.fields import Fields
from aegis_cluster.query.names import PREFIX, built_in_columns, columns_of, for_sql, stem_of
from aegis_cluster.query.ordering import OrderedTexts
from aegis_cluster.query.parser import in_threads, in_turn
from aegis_cluster.query.records import Records
from aegis_cluster.query.remarks import NulledValues
from aegis_cluster.query.scalars import Scalar
from aegis_cluster.query.shapes import MIXED_TYPE, Mismatch, arrow_type, leaves
from aegis_cluster.query.wanted import WantedColumns, types_by_topic
from aegis_cluster.wire.descriptions import FEED_KIND

if TYPE_CHECKING:
    from aegis_cluster.client.read.scan import Ranges
    from aegis_cluster.query.records import PartitionRecords
    from aegis_cluster.query.rows import BinaryColumn
    from aegis_cluster.query.shapes import InferredType, Path
    from aegis_cluster.query.source import Topics
    from aegis_cluster.schemas.declared import DeclaredTypes


RECORD_COLUMNS: Final = {
    "partition": pa.int32(),
    "offset": pa.int64(),
    "time": pa.timestamp("ms", "UTC"),
    "key": pa.string(),
}
ON_REQUEST: Final = {"headers": pa.map_(pa.string(), pa.string()), "payload": pa.string()}
LARGE_OFFSETS: Final = 250_000
LARGE_BYTES: Final = 128 * MIB
_OF_EVENTS: Final = dict.fromkeys(events.COLUMNS, pa.string()) | {"version": pa.int64()}
_GIVE_STORE: Final = (
    "Create the application's EventStore on this engine first, or give `aegis sql` its --store. To"
    " read events as they are stored, pass as_stored=True, or --as-stored."
)
_TIMES_MS: Final = (-62_135_596_800_000, 253_402_300_799_999)
"""The years 1 to 9999. Kafka's clients can write any number, such as one of nanoseconds."""
_SAMPLED_OFFSETS: Final = 32
_QUICK_ATTEMPTS: Final = 4
"""How often a query with a limit begins again before it learns from all of a large topic."""


class TopicTable:
    """A topic as a table. Raises `Misuse`, and the errors of reading."""

    def __init__(self, records: Records, wanted: WantedColumns) -> None:
        settings = records.info.settings
        self.name = records.info.name
        self.ranges = records.ranges
        self._records = records
        self._wanted = wanted
        # The built-in columns, which do not come from the payload.
        self._own = RECORD_COLUMNS | (_OF_EVENTS if settings.holds_events else {})
        self._reserved = {*self._own, *ON_REQUEST}
        self._names = frozenset(
            name for name in wanted.names if name.lower().removeprefix("_") not in self._reserved
        )
        self._contested = sorted(wanted.names - self._names)
        """The names of built-in columns in the query, which a field would take from them."""
        self._fields = Fields(wanted._replace(types=self._users_types()))
        self._decoding = Decoding(self.name, records.registry, is_feed=settings.kind == FEED_KIND)
        self._lock = threading.Lock()  # DuckDB reads from several threads
        self._assumed = self._confirmed = -1
        """The versions of the fields for this reading, and at the last pass over all records."""
        self._attempts = 0
        self._is_in_order = True
        """Whether the fields were learned from the first record on, which gives their order."""
        self._is_large = sum(map(len, self.ranges.values())) > LARGE_OFFSETS
        self._passes: list[NulledValues] = []
        self._of_all = NulledValues()
        self._ordered = OrderedTexts(wanted.ordered)
        self.scans: list[Bounds] = []
        self.failure: BaseException | None = None
        """Why a scan has failed. DuckDB would pass on only its text."""
        if self.uses_fields or self._contested:
            self._assume()

    @property
    def uses_fields(self) -> bool:
        is_field = map(self._fields.is_used, self._fields.shapes)
        return self._wanted.takes_all or bool(self._names) or any(is_field)

    @property
    def built_in(self) -> dict[str, str]:
        """The built-in value of each such column; see `built_in_columns`."""
        fields = filter(self._fields.is_used, self._fields.shapes)
        return built_in_columns([*self._own, *ON_REQUEST], fields, self._wanted.names)

    def _users_types(self) -> dict[str, Any]:
        types = self._wanted.types or {}
        return {
            name.removeprefix(PREFIX) if stem_of(name) in self._reserved else name: kind
            for name, kind in types.items()
        }

    # ---- learning

    def _apply_declared_types(self) -> None:
        # Types come from the topic's schema registry subject, and from a feed's table definitions.
        self._fields.declare([self._decoding.of_subject(is_empty=not any(self.ranges.values()))])
        if (catalog := self._records.catalog) is not None:
            self._fields.declare([declared_columns(catalog, self._wanted.tables, self._names)])

    def _assume(self) -> None:
        """Learn from the first records; also from the last, if a name may be a newer field."""
        self._apply_declared_types()
        for number, offsets in [each for each in self.ranges.items() if each[1]][:1]:
            self._sample({number: offsets[:_SAMPLED_OFFSETS]})
            if (self.lacks_names or not self.uses_fields) and not self._wanted.takes_all:
                self._sample({number: offsets[_SAMPLED_OFFSETS:][-_SAMPLED_OFFSETS:]})
                self._is_in_order = False

    def _sample(self, ranges: Ranges) -> None:
        count = sum(map(len, self.ranges.values()))
        for part in self._records.parts(ranges, Bounds(), is_counted=False):
            self._is_large |= bool(count * np.median(part.rows.values.sizes) > LARGE_BYTES)
            values, declared = self._decoding.json(part, NulledValues())
            self._fields.declare(declared)
            self._fields.learn(values, NulledValues(), all_fields=True)

    def _infer_types(self, bounds: Bounds, *, is_counted: bool = True) -> None:
        """Learn from all records within the bounds, one partition after the other.

        is_counted: the records count towards the reported progress.
        """
        version = self._fields.version
        losses = NulledValues()
        parts = self._records.parts_in_order(bounds, is_counted=is_counted)
        for _ in self._checked(parts, None, losses):
            pass
        if bounds == Bounds() and self._fields.reread_version <= version:
            self._confirmed = self._fields.version
            self._of_all = losses

    def begin(self) -> None:
        """Prepare for a pass over the topic."""
        self._assumed = self._fields.version
        self.scans = []
        self._passes = []
        self._attempts += 1
        self._ordered = OrderedTexts(self._wanted.ordered)
        self.show_as_text(frozenset())

    @property
    def has_changed(self) -> bool:
        """Whether this reading has assumed wrong columns."""
        return self._fields.version != self._assumed

    @property
    def _is_confirmed(self) -> bool:
        shapes = (self._fields.shapes.get(name) for name in self._names)
        is_fixed = all(type(s) is Scalar and s.is_forced and s.has_values for s in shapes)
        # A record that was left out may have a field with the name of a built-in column.
        if self._contested and (self.uses_fields or (self._wanted.may_skip and not self._is_large)):
            is_fixed = False
        return self._confirmed == self._fields.version or (is_fixed and not self._wanted.takes_all)

    def learn(self) -> None:
        """Learn the columns, after a reading that has met a record with other columns."""
        if self._is_large and self._wanted.may_stop and self._attempts < _QUICK_ATTEMPTS:
            return
        scanned = set(self.scans) if self._is_large else {Bounds()}
        if Bounds() in scanned and not self._is_in_order:
            with self._lock:
                self._fields.forget()
                self._apply_declared_types()
            self._is_in_order = True
        for bounds in [Bounds()] if Bounds() in scanned else scanned:
            self._infer_types(bounds, is_counted=bounds in self.scans)

    def confirm(self, *, even_if_large: bool) -> None:
        """Check the records that this reading has left out."""
        while not self._is_confirmed and (even_if_large or not self._is_large):
            self._infer_types(Bounds(), is_counted=self._is_large or not self.scans)

    # ---- columns

    def _used_leaves(self) -> dict[Path, InferredType]:
        """Within an object, those that the reader names; all if it names none of them."""
        stems = set(map(stem_of, self._wanted.names))
        used: dict[Path, InferredType] = {}
        for name in filter(self._fields.is_used, self._fields.shapes):
            every = dict(leaves(self._fields.shapes[name], (name,)))
            named = {
                path: leaf for path, leaf in every.items() if stems & set(map(stem_of, path[1:]))
            }
            used |= every if self._wanted.takes_all else named or every
        return used

    @property
    def has_fields(self) -> bool:
        return bool(self._fields.shapes)

    @property
    def lacks_names(self) -> bool:
        """Whether the reader has a name for which no field is known."""
        known = (path for path, shape in self._used_leaves().items() if shape is not None)
        return not set(map(stem_of, self._names)) <= {stem_of(n) for path in known for n in path}

    def narrowed(self, tables: Collection[str]) -> TopicTable:
        """A feed with only these tables, if others may have given their columns several types."""
        is_feed = self._records.info.settings.kind == FEED_KIND
        if not (is_feed and tables and MIXED_TYPE in self._used_leaves().values()):
            return self
        records = copy(self._records)
        records.only_tables = tables
        return TopicTable(records, self._wanted)

    def may_read(self, column: str) -> bool:
        return column in self.built_in or self._fields.is_used(column)

    def text_in_json(self) -> list[tuple[Path, str]]:
        """The named fields whose text a schema has given another type, and its name."""
        stems = set(map(stem_of, self._wanted.names))
        return [
            (path, shape.name)
            for path, shape in self._used_leaves().items()
            if type(shape) is Scalar and shape.json_type == pa.string() and not shape.is_forced
            if stem_of(path[-1]) in stems
        ]

    def show_as_text(self, paths: frozenset[Path]) -> None:
        with self._lock:
            self._fields.show_as_text(paths)

    def _columns(self) -> dict[str, str]:
        return columns_of(self._fields.shapes, self._wanted.names, self.built_in)

    @property
    def schema(self) -> Any:
        fields = self._fields
        spelled = self._wanted.names
        named = {name.lower() for name in spelled} | (
            {"payload"} if fields.has_hidden_content else set()
        )
        types = {
            column: for_sql(arrow_type(fields.shown[name]), spelled if fields.is_used(name) else ())
            for column, name in self._columns().items()
        }
        built_in = self.built_in.items()
        own = {column: self._own[name] for column, name in built_in if name in self._own}
        extra = {c: ON_REQUEST[name] for c, name in built_in if name in ON_REQUEST and c in named}
        return pa.schema(own | types | extra)

    def remarks(self) -> Iterator[str]:
        losses = NulledValues()
        for each in self._passes or [self._of_all]:
            losses.include(each)
        yield from losses.remarks(self.name)
        forced = dict(leaves({name: self._fields.shapes[name] for name in self._users_types()}))
        absent = {path: leaf for path, leaf in forced.items() if type(leaf) is Scalar}
        used = (absent if self.uses_fields else {}) | self._used_leaves()
        yield from remarks.of_types(self.name, used, self._fields.as_text)
        known = {path for path, shape in used.items() if shape is MIXED_TYPE or path in absent}
        yield from remarks.of_order(
            self.name, self._ordered.of_numbers - known - self._fields.as_text
        )
        yield from remarks.of_ends(self.name, self._records.ends)
        if not self._is_confirmed:
            yield remarks.of_a_part(self.name)

    # ---- reading

    def batches(self, schema: Any, bounds: Bounds) -> Iterator[Any]:
        """Yield these columns of the records within the bounds. Raises `Mismatch`."""
        version = self._assumed
        losses = NulledValues()
        self.scans.append(bounds)
        self._passes.append(losses)
        try:
            fields = self._fields_in(schema)
            if unnamed := [column for column in fields if not self.may_read(column)]:
                raise Misuse(f"The query has to name the column {unnamed[0]}, or to have a *.")
            ranges = self._records.within(bounds)
            with_headers = "headers" in map(self.built_in.get, schema.names)
            parts = self._records.parts(ranges, bounds, with_more=with_headers)
            if self._records.events is not None:
                parts = self._unless_unreadable(parts, schema.names)
            for part, arrays in self._checked(parts, fields.values(), losses):
                batch = self._batch(schema, fields, part, arrays, losses)
                self._ordered.watch(batch)
                yield batch
        except Mismatch:
            self._is_in_order &= self._attempts > 1
            raise
        except Exception as error:
            self.failure = error
            raise
        if ranges == self.ranges and bounds.first_ms is bounds.end_ms is None:
            self._confirmed = version

    def reads_data(self, columns: Iterable[str]) -> bool:
        """Whether these columns have anything of the payloads."""
        return self._wanted.takes_all or not {None, "payload"}.isdisjoint(
            map(self.built_in.get, columns)
        )

    def _unless_unreadable(
        self, parts: Iterator[PartitionRecords], columns: Collection[str]
    ) -> Iterator[PartitionRecords]:
        """Refuse events that would not be read as their application reads them."""
        assert self._records.events is not None
        reads_data = self.reads_data(columns)
        lacks_upcasters = self._records.events.lacks_upcasters
        if lacks_upcasters and (
            reads_data or events.UPCAST_COLUMNS & {*map(self.built_in.get, columns)}
        ):
            raise Misuse(
                f"The application has upcasters for {self.name}, which this query would bypass."
                f" {_GIVE_STORE}"
            )
        for part in parts:
            for event in part.more if reads_data else ():
                if event["is_encrypted"] and self._wanted.takes(event["event_type"]):
                    raise SubjectKeyMissing(
                        f"The query reads the data of {event['event_type']} in {self.name}, which"
                        f" is encrypted. {events.OTHER_TYPES} {_GIVE_STORE}"
                    )
            yield part

    @property
    def columns_version(self) -> str:
        """A text that changes whenever it learns something."""
        return repr((self._fields.shapes, self._fields.has_hidden_content, self._fields.version))

    def learn_from(self, part: PartitionRecords) -> None:
        """Widen the columns for records that the caller has read."""
        for _ in self._checked([part], None, NulledValues(), in_turn):
            pass

    def converted(self, part: PartitionRecords, schema: Any, losses: NulledValues) -> Any:
        """Return these columns of records that the caller has read. Raises `Mismatch`."""
        fields = self._fields_in(schema)
        ((_, arrays),) = self._checked([part], fields.values(), losses, in_turn)
        return self._batch(schema, fields, part, arrays, losses)

    def _fields_in(self, schema: Any) -> dict[str, str]:
        return {column: name for column, name in self._columns().items() if column in schema.names}

    def _batch(
        self,
        schema: Any,
        fields: dict[str, str],
        part: PartitionRecords,
        arrays: Any,
        losses: NulledValues,
    ) -> Any:
        built_in = self.built_in
        columns = [
            arrays[fields[c.name]].view(c.type)
            if c.name in fields
            else self._column(c.with_name(built_in[c.name]), part, losses)
            for c in schema
        ]
        return pa.RecordBatch.from_arrays(columns, schema=schema)

    def _checked(
        self,
        parts: Iterable[PartitionRecords],
        names: Collection[str] | None,
        losses: NulledValues,
        run: Callable[..., Iterator[Any]] = in_threads,
    ) -> Iterator[tuple[PartitionRecords, dict[str, Any]]]:
        """Each part, with the arrays of these fields.

        names: None: only learn, and go on if the columns change.
        """
        if not self.uses_fields:
            for part in parts:
                self._look_for_contested(part)
                if names is not None and self.uses_fields:
                    raise Mismatch
                yield part, {}
            return
        fields = self._fields
        version = self._assumed
        jobs = ((fields.parser, *self._json(part, losses), part) for part in parts)
        for job, parsed in run(lambda job: job[0].columns(job[1]), jobs):
            parser, values, declared, part = job
            with self._lock:
                fields.declare(declared)
                if parsed is None and names is not None:  # a few often show what has to grow
                    step = 1 + len(values.sizes) // _SAMPLED_OFFSETS
                    fields.learn(values.only(slice(step - 1, None, step)), NulledValues())
                arrays = parsed if parser is fields.parser else fields.parser.columns(values)
                objects = fields.learn(values, losses) if arrays is None else []
                if names is not None and fields.version != version:
                    raise Mismatch
                if arrays is None:
                    arrays = fields.columns(names or (), objects, losses)
            yield part, arrays

    def _look_for_contested(self, part: PartitionRecords) -> None:
        """Learn of a field with the name of a built-in column, without parsing other records."""
        if self._contested:
            values = part.rows.values
            pattern = rf'(?i)"({"|".join(self._contested)})"\s*:'
            if pc.any(pc.match_substring_regex(values.array, pattern)).as_py():
                with self._lock:
                    self._fields.learn(self._decoding.json(part, NulledValues())[0], NulledValues())

    def _json(
        self, part: PartitionRecords, losses: NulledValues
    ) -> tuple[BinaryColumn, list[DeclaredTypes]]:
        for event in part.more:
            if event.get("is_encrypted") and self._wanted.takes(event["event_type"]):
                losses.undecoded(events.ENCRYPTED)
        return self._decoding.json(part, losses)

    def _column(self, column: Any, part: PartitionRecords, losses: NulledValues) -> Any:
        rows = part.rows
        decoding = self._decoding
        match column.name:
            case "partition":
                return pa.array(np.full(len(rows.offsets), part.partition, np.int32))
            case "offset":
                return pa.array(rows.offsets, column.type)
            case "time":
                return pa.array(rows.times.clip(*_TIMES_MS), column.type)
            case "key":
                return decoding.texts(rows.keys, "key")
            case "payload":
                return decoding.texts(rows.values, "value", None if self.uses_fields else losses)
            case "headers":
                maps = (each["headers"].items() for each in part.more)
                texts = [[(n, decoding.text_of(v, "value")) for n, v in each] for each in maps]
                return pa.array(texts, column.type)
        return pa.array([each[column.name] for each in part.more], column.type)


def until_confirmed[T](
    tables: Collection[TopicTable],
    read: Callable[[], T],
    needs_all: Callable[[TopicTable], bool],
    doubtful: tuple[type[Exception], ...],
) -> T:
    """Read the tables, and again whenever one has had other columns.

    needs_all: whether the reading may have left records out because of wrong columns.
    doubtful: the errors that wrong columns can cause.
    """

    def stands(*, has_failed: bool) -> bool:
        changed = [table for table in tables if table.has_changed]
        for table in changed:
            table.learn()
        if not changed:
            for table in tables:
                table.confirm(even_if_large=has_failed or needs_all(table))
        return not any(table.has_changed for table in tables)

    while True:
        for table in tables:
            table.begin()
        try:
            result = read()
        except Exception as error:
            if failure := next((table.failure for table in tables if table.failure), None):
                raise failure from None
            is_doubtful = isinstance(error, doubtful) or any(t.has_changed for t in tables)
            if not is_doubtful or stands(has_failed=True):
                raise
        else:
            if stands(has_failed=False):
                return result
            del result


def whole_table(
    source: Topics,
    topic: str,
    columns: Sequence[str] | None,
    bounds: Bounds,
    types: Mapping[str, str] | None = None,
) -> tuple[Any, list[str]]:
    """An Arrow table with these columns, or with all, and the remarks. Raises `Misuse`."""
    declared = types_by_topic(types or {}, [topic])[topic]
    table = TopicTable(
        Records(source, topic), WantedColumns(frozenset(columns or ()), columns is None, declared)
    )

    def read() -> Any:
        schema = table.schema
        if unknown := [name for name in columns or () if name not in schema.names]:
            known = ", ".join(schema.names)
            raise Misuse(f"{topic} has no column {unknown[0]!r}. It has {known:.500}.")
        if columns is not None:
            schema = pa.schema([schema.field(name) for name in columns])
        return pa.Table.from_batches(list(table.batches(schema, bounds)), schema)

    return until_confirmed([table], read, lambda _: False, (Misuse,)), list(table.remarks())
