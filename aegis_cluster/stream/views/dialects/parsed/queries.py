"""Translates the clauses of sqlglot's tree, and finds the column that each name means."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sqlglot import exp

from aegis_cluster.schemas.catalog import MYSQL
from aegis_cluster.stream.views.dialects.parsed.expressions import CAST, CHOICES, ParsedExpressions
from aegis_cluster.stream.views.dialects.parsed.rules import Listing
from aegis_cluster.stream.views.dialects.parsed.trees import (
    FUNCTION_PREFIX,
    bare,
    parsed,
    require_only,
    words_for,
)
from aegis_cluster.stream.views.dialects.row_order import (
    RowOrder,
    SortTerm,
    UnorderedLists,
    order_sql,
)
from aegis_cluster.stream.views.dialects.terms import Term, text_literal
from aegis_cluster.stream.views.lexemes import lexemes_in
from aegis_cluster.stream.views.syntax import Unsupported, quoted

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.parsed.rules import DialectRules
    from aegis_cluster.stream.views.dialects.session import CapturedInput

_CLAUSES: Final = (
    "expressions", "from_", "joins", "where", "group", "having", "distinct", "with_", "order",
    "limit", "offset",
)  # fmt: skip
_RANKS: Final = ("row_number", "rank", "dense_rank")
_IGNORING_ORDER: Final = {
    "column", "subquery", "paren", "filter", "case", "is", "not", "dpipe", *CHOICES,
    "concat", "concat_ws", "lower", "upper", "length", "char_length", "count", "json_array",
    "json_object",
}  # fmt: skip
"""The keys of nodes and the functions that may get a list without an order, as other lists may."""


class ParsedSelect(NamedTuple):
    """A translated query, whose results may still be given another form.

    names: those of its results in lower case; empty for an expression without one.
    rest: the SQL after them.
    order: that of its rows, if it was asked for.
    """

    names: Sequence[str]
    terms: Sequence[Term]
    rest: str
    order: RowOrder = RowOrder()

    def sql(self, columns: Sequence[str] | None = None) -> str:
        """Return it with these results, or with all of them as `c0`, `c1`, …."""
        if columns is None:
            columns = [f"{term.sql} AS c{at}" for at, term in enumerate(self.terms)]
            columns += self.order.columns()
        return f"SELECT {', '.join(columns)}{self.rest}"


class _FromItem(NamedTuple):
    """A table or a subquery in FROM.

    columns: the name of each in lower case, and what translates it.
    key: the columns of its primary key.
    order: that of a subquery's rows.
    """

    alias: str
    columns: Sequence[tuple[str, Callable[[], Term]]]
    key: Sequence[str] = ()
    order: RowOrder | None = None

    def row_order(self) -> RowOrder:
        if self.order is not None:
            return self.order
        reads = [self.find(name)[0] for name in self.key] or [read for _, read in self.columns]
        return RowOrder(tie_breakers=[read().sql for read in reads])

    def find(self, name: str) -> list[Callable[[], Term]]:
        return [read for known, read in self.columns if known == name]


class ParsedTranslation:
    """The state that the levels of one query share. Its methods raise `Unsupported`.

    database: the name with which tables may be qualified.
    kinds: by table, the columns that are read, each with its DuckDB type; empty for the usual one.
    """

    def __init__(self, rules: DialectRules, inputs: Sequence[CapturedInput], database: str) -> None:
        self.rules = rules
        self.kinds: dict[str, dict[str, str]] = {}
        self._inputs = inputs
        self._database = database
        self._numbers = count()

    def select(self, query: str) -> ParsedSelect:
        rules = self.rules
        names = {*rules.functions, *rules.aggregates, *rules.listings, *CHOICES, *_RANKS}
        # Only sqlglot's own parser of MySQL's group_concat knows SEPARATOR.
        names -= {"like", "group_concat"} if rules.connector == MYSQL else {"like"}
        text = _with_casts_as_calls(query, rules.connector)
        tree = parsed(text, rules.connector, {*names, "count", CAST})
        for call in [*tree.find_all(exp.GroupConcat)]:
            plain = exp.Anonymous(this=f"{FUNCTION_PREFIX}group_concat", expressions=[call.this])
            plain.meta["separator"] = call.args.get("separator")
            call.replace(plain)
        return ParsedQuery(self, None).select(tree)

    def new_alias(self) -> str:
        return f"t{next(self._numbers)}"

    def table(self, node: Any) -> tuple[str, _FromItem]:
        found = [each for each in self._inputs if each.table.name.lower() == node.name.lower()]
        if len(found) != 1 or node.db not in ("", self._database):
            raise Unsupported(f"the table {node.name}")
        path, table = found[0]
        alias = self.new_alias()

        def read(column: Any) -> Term:
            term, kind = self.rules.column(f"{alias}.{quoted(column.name)}", table, column)
            self.kinds.setdefault(table.full_name, {})[column.name] = kind
            return replace(term, is_column=True)

        columns = [(column.name.lower(), partial(read, column)) for column in table.columns]
        key = [name.lower() for name in table.key]
        return f"{path} AS {alias}", _FromItem(node.alias_or_name.lower(), columns, key)


class ParsedQuery(ParsedExpressions):
    """One level of a query."""

    def __init__(self, translation: ParsedTranslation, outer: ParsedQuery | None) -> None:
        super().__init__(translation.rules)
        self._translation = translation
        self.outer = outer
        self.named: dict[str, Callable[[bool], ParsedSelect]] = {**outer.named} if outer else {}
        """The translator of each query of WITH, with its order or without. All readers of one get
        the same text, which is computed once."""
        self.aliases: Mapping[str, Any] = {}
        self._items: list[_FromItem] = []
        self._merged: set[str] = set()
        """The columns of USING."""
        self._keys: dict[str, Term] | None = None
        """While it translates expressions over groups, their keys by the SQL of their values."""
        self._grouping: list[str] = []
        self._is_in_aggregate = False
        self._sees_aliases = False
        self._needs_order = False
        """Whether anything reads the order of the rows of FROM."""
        self._unordered = UnorderedLists()
        self._readers |= {
            "column": self._column, "filter": self._aggregate, "window": self._window,
            "subquery": self._scalar, "exists": self._exists,
        }  # fmt: skip

    def _below(self, node: Any) -> ParsedSelect:
        return ParsedQuery(self._translation, self).select(node)

    def select(self, node: Any, *, with_order: bool = False) -> ParsedSelect:
        node = bare(node)
        if not isinstance(node, exp.Select | exp.Union):
            raise Unsupported(words_for(node))
        if definitions := node.args.get("with_"):
            self._define(definitions)
        if isinstance(node, exp.Union):
            return self._union(node, with_order=with_order)
        require_only(node, *_CLAUSES)
        if not node.args.get("distinct"):
            return self._plain(node, has_ending=True, with_order=with_order)
        require_only(node.args["distinct"])
        select = self._plain(node, has_ending=False, with_order=False)
        return self._over(node, select, is_distinct=True, with_order=with_order)

    def _define(self, definitions: Any) -> None:
        require_only(definitions, "expressions")
        later = {cte.alias.lower() for cte in definitions.expressions}
        for cte in definitions.expressions:
            require_only(cte, "this", "alias")
            inner = {other.alias.lower() for other in cte.this.find_all(exp.CTE)}
            if (later - inner) & {table.name.lower() for table in cte.this.find_all(exp.Table)}:
                raise Unsupported("a WITH query that names itself or a later one")
            later.discard(cte.alias.lower())
            translate = cache(partial(self._in_from, cte, {**self.named}))
            self.named[cte.alias.lower()] = translate

    def _in_from(
        self, node: Any, named: Mapping[str, Callable[[bool], ParsedSelect]], with_order: bool
    ) -> ParsedSelect:
        """Translate a subquery of FROM or WITH. It sees the levels around this one, but not its
        neighbours."""
        level = ParsedQuery(self._translation, self.outer)
        level.named = {**named}
        return _renamed(level.select(node.this, with_order=with_order), node)

    def _plain(self, node: Any, *, has_ending: bool, with_order: bool) -> ParsedSelect:
        is_grouped = node.args.get("group") or node.args.get("having") or self._has_aggregate(node)
        self._needs_order = (with_order and not is_grouped) or self._lists_without_order(node)
        self.aliases = {each.alias.lower(): each.this for each in node.expressions if each.alias}
        rest = self._from(node)
        if where := node.args.get("where"):
            rest += f" WHERE {self.condition(where.this)}"
        results = [each for result in node.expressions for each in self._expanded(result)]
        if is_grouped:
            self._group(node, [expression for _, expression in results])
        terms = [self.value(expression) for _, expression in results]
        select = ParsedSelect([name for name, _ in results], terms, "")
        self._sees_aliases = True
        having = node.args.get("having")
        ending = f" HAVING {self.condition(having.this)}" if having else ""
        ending += self._ending(node, select, self.value) if has_ending else ""
        if with_order:
            written = self._written_order(node, select, self.value)
            ties = RowOrder(tie_breakers=[*self._grouping]) if is_grouped else self._row_order()
            select = select._replace(order=written.then(ties))
        if self._grouping:  # the expressions have added those that depend on a primary key
            rest += f" GROUP BY {', '.join(dict.fromkeys(self._grouping))}"
        return select._replace(rest=rest + ending)

    def _lists_without_order(self, select: Any) -> bool:
        return any(
            _name_of(call) in self._rules.listings
            and call.parent_select is select
            and not isinstance(call.expressions[-1], exp.Order)
            for call in select.find_all(exp.Anonymous)
        )

    def _row_order(self) -> RowOrder:
        order = RowOrder()
        for item in self._items:
            order = order.then(item.row_order())
        return order

    def _expanded(self, result: Any) -> list[tuple[str, Any]]:
        if not result.is_star or isinstance(result, exp.Subquery):
            value = result.unalias()
            name = result.alias or (value.name if isinstance(value, exp.Column) else "")
            return [(name.lower(), value)]
        table = result.text("table").lower()
        require_only(result.this if table else result)
        if self._merged and not table:
            raise Unsupported("* with USING")
        items = [item for item in self._items if table in ("", item.alias)]
        return [(name, exp.column(name, item.alias)) for item in items for name, _ in item.columns]

    # ---- FROM

    def _from(self, node: Any) -> str:
        if (source := node.args.get("from_")) is None:
            return ""
        write = self._joined(self._item(source.this), node.args.get("joins"), 0)
        if len({item.alias for item in self._items}) < len(self._items):
            raise Unsupported("two tables of one name")
        return f" FROM {write()}"

    def _item(self, node: Any) -> Callable[[], str]:
        """Note the tables of a part of FROM. Returns what writes it, once all are known."""
        first = len(self._items)
        require_only(node, "this", "db", "alias", "joins")
        if isinstance(node, exp.Subquery) and isinstance(bare(node.this), exp.Table | exp.Subquery):
            if node.alias:
                raise Unsupported("a join with a name")
            return self._joined(self._item(node.this), node.args.get("joins"), first)
        if isinstance(node, exp.Subquery):
            select = self._in_from(node, self.named, self._needs_order)
            sql, item = self._derived(select, node.alias)
        elif not (isinstance(node, exp.Table) and isinstance(node.this, exp.Identifier)):
            raise Unsupported("a function in FROM")
        elif not node.db and node.name.lower() in self.named:
            select = self.named[node.name.lower()](self._needs_order)
            sql, item = self._derived(select, node.alias_or_name)
        else:
            sql, item = self._translation.table(node)
        self._items.append(item)
        return self._joined(lambda: sql, node.args.get("joins"), first)

    def _derived(self, select: ParsedSelect, name: str) -> tuple[str, _FromItem]:
        alias = self._translation.new_alias()
        terms = [term.with_sql(f"{alias}.c{at}") for at, term in enumerate(select.terms)]
        columns = [
            (column or f"#{at}", partial(self._rules.as_outer_column, term))
            for at, (column, term) in enumerate(zip(select.names, terms, strict=True))
        ]
        item = _FromItem(name.lower() or f"#{alias}", columns, order=select.order.outside(alias))
        return f"({select.sql()}) AS {alias}", item

    def _joined(self, write: Callable[[], str], joins: Any, first: int) -> Callable[[], str]:
        """Add joins to the items from a number on."""
        has_comma = False
        for join in joins or ():
            require_only(join, "this", "on", "side", "kind", "using")
            has_comma |= not (join.args.get("on") or join.args.get("using"))
            # A comma binds more loosely than JOIN in MySQL, but not in SQLite.
            is_doubtful = join.side in ("RIGHT", "FULL") and (has_comma or join.args.get("using"))
            if is_doubtful or join.kind not in ("", "INNER", "CROSS", "OUTER"):
                raise Unsupported(f"this {join.side or join.kind} JOIN")
            middle = len(self._items)
            right = self._item(join.this)
            sides = self._items[first:middle], self._items[middle:]
            using = [
                self._using(name.name.lower(), *sides) for name in join.args.get("using") or ()
            ]
            write = partial(self._join, write, right, join, using)
        return write

    def _using(self, name: str, left: list[_FromItem], right: list[_FromItem]) -> str:
        found = [[read for item in side for read in item.find(name)] for side in (left, right)]
        if len(found[1]) != 1 or (len(found[0]) != 1 and name not in self._merged):
            raise Unsupported("USING with a name that several tables have")
        self._merged.add(name)
        return self._compared(found[0][0](), "=", found[1][0]())

    def _join(
        self, left: Callable[[], str], right: Callable[[], str], join: Any, using: list[str]
    ) -> str:
        on = self.condition(join.args["on"]) if join.args.get("on") else " AND ".join(using)
        return f"({left()} {join.side} JOIN {right()} ON {on or 'true'})"

    # ---- names

    def owned(self, node: Any) -> Callable[[], Term] | None:
        """Return what translates a column, if this level's FROM has it."""
        name = node.name.lower()
        items = [item for item in self._items if node.table.lower() in ("", item.alias)]
        found = [read for item in items for read in item.find(name)]
        if len(found) > 1 and name not in self._merged:
            raise Unsupported(f"the name {name}, which several columns have")
        return next(iter(found), None)

    def _column(self, node: Any) -> Term:
        require_only(node, "this", "table", "db")
        name = node.name.lower()
        alias = None if node.table else self.aliases.get(name)
        read = self.owned(node)
        is_itself = isinstance(alias, exp.Column) and alias.name.lower() == name
        if alias is not None and self._sees_aliases and not is_itself:
            if read is None:
                with self._seeing_aliases(False):
                    return self.term(alias)
            if not self._is_in_aggregate:
                raise Unsupported(f"the name {name}, which a column and a result have")
        if read is not None:
            return read()
        level = None if alias or self._is_in_aggregate else self.outer
        while level is not None and level.owned(node) is None:
            level = None if name in level.aliases else level.outer
        if level is None:
            raise Unsupported(f"the name {node.name}")
        return level.term(node)

    @contextmanager
    def _seeing_aliases(self, is_seeing: bool) -> Iterator[None]:
        before = self._sees_aliases
        self._sees_aliases = is_seeing
        yield
        self._sees_aliases = before

    # ---- groups

    def _is_aggregate(self, node: Any) -> bool:
        return self._rules.is_aggregate(_name_of(node))

    def _has_aggregate(self, select: Any) -> bool:
        for node in filter(self._is_aggregate, select.find_all(exp.Anonymous)):
            call = node.parent if isinstance(node.parent, exp.Filter) else node
            is_window = isinstance(call.parent, exp.Window) and call.arg_key == "this"
            if node.parent_select is select and not is_window:
                return True
        return False

    def _is_of_one_row(self, node: Any) -> bool:
        for part in node.walk():
            if isinstance(part, exp.Query | exp.Window) or self._is_aggregate(part):
                return False
            is_alias = self._sees_aliases and isinstance(part, exp.Column) and not part.table
            if is_alias and part.name.lower() in self.aliases and self.owned(part) is None:
                return False
        return True

    def _group(self, select: Any, results: Sequence[Any]) -> None:
        keys = {}
        group = select.args.get("group")
        for node in group.expressions if group else ():
            require_only(group, "expressions")
            is_number = isinstance(node, exp.Literal) and node.is_int
            if not is_number and not node.find(exp.Column):
                raise Unsupported("GROUP BY a constant")
            with self._seeing_aliases(not is_number):
                term = self.value(results[int(node.name) - 1] if is_number else node)
            if term.is_null or term.constant is not None:
                raise Unsupported("GROUP BY a constant")
            self._grouping.append(key := self._rules.equality_key(term))
            keys[term.sql] = term if key == term.sql else _only_spelling(term)
        self._keys = keys

    def term(self, node: Any) -> Term:
        def ignores_order() -> bool:
            name = _name_of(node) or node.key
            return name in _IGNORING_ORDER or name in self._rules.listings

        return self._unordered.follow(partial(self._term, node), ignores_order)

    def _term(self, node: Any) -> Term:
        keys = self._keys
        if keys is None or not self._is_of_one_row(node):
            return self._translated(node)
        with self._over_rows():
            term = self._translated(node)
        if term.sql in keys:
            return term.with_sql(keys[term.sql].sql)
        if not isinstance(node, exp.Column) or self.owned(node) is None:
            return self._translated(node)
        for item in self._items:
            has_key = item.key and all(
                item.find(k) and item.find(k)[0]().sql in keys for k in item.key
            )
            if has_key and self.owned(node) in item.find(node.name.lower()):
                self._grouping.append(term.sql)
                return term
        raise Unsupported(f"the column {node.name}, which is not grouped")

    @contextmanager
    def _over_rows(self, *, is_in_aggregate: bool = False) -> Iterator[None]:
        before = self._keys, self._is_in_aggregate
        self._keys = None
        self._is_in_aggregate |= is_in_aggregate
        yield
        self._keys, self._is_in_aggregate = before

    def _aggregate(self, node: Any) -> Term:
        with self._over_rows(is_in_aggregate=True):
            return self._totalled(node, "")

    def _totalled(self, node: Any, ending: str) -> Term:
        """Translate an aggregate.

        ending: its OVER.
        """
        condition = ""
        if isinstance(node, exp.Filter):
            condition = self.condition(node.expression.this)
            node = node.this
        if not self._is_aggregate(node):
            raise Unsupported(words_for(node))
        name = node.name.lower().removeprefix(FUNCTION_PREFIX)
        if name in self._rules.listings and not ending:
            call = self._listing(name, node, condition)
            return replace(self._rules.listings[name](call), is_unordered=not call.has_own_order)
        if name in self._rules.listings:
            raise Unsupported(f"{name}() in a window")
        ending = f" FILTER (WHERE {condition})" * bool(condition) + ending
        arguments = node.expressions or [exp.Star()]
        is_distinct = isinstance(arguments[0], exp.Distinct)
        arguments = arguments[0].expressions if is_distinct else arguments
        if len(arguments) != 1 or len(node.expressions) > 1:
            raise Unsupported(f"{name}() of several values")

        def over(function: str, argument: str) -> str:
            return f"{function}({'DISTINCT ' * is_distinct}{argument}){ending}"

        if isinstance(arguments[0], exp.Star | exp.Literal) and name == "count" and not is_distinct:
            return Term(over("count", "*"), "int")
        value = self.value(arguments[0])
        if name != "count":
            return self._rules.aggregates[name](value, over)
        return Term(
            over("count", self._rules.equality_key(value) if is_distinct else value.sql), "int"
        )

    def _listing(self, name: str, node: Any, condition: str) -> Listing:
        *arguments, ending = node.expressions
        if isinstance(ending, exp.Limit):
            raise Unsupported(f"{name}() with LIMIT")
        has_own_order = isinstance(ending, exp.Order)
        last = ending.this if has_own_order else ending
        is_distinct = isinstance(last, exp.Distinct)
        arguments += last.expressions if is_distinct else [last]
        if isinstance(arguments[0], exp.Concat):  # sqlglot's form for several values
            arguments = arguments[0].expressions
        values = [*map(self.value, arguments)]

        def sorted_by(expression: Any) -> Term:
            if not expression.find(exp.Column):
                raise Unsupported("ORDER BY a constant")
            term = self.value(expression)
            if is_distinct and [term.sql] != [value.sql for value in values]:
                raise Unsupported(f"{name}() with DISTINCT, in the order of another value")
            return term

        if has_own_order:
            order = self._sort_terms(ending, sorted_by)
        elif not is_distinct:
            order = self._row_order().terms or [SortTerm("NULL")]
        elif len(values) > 1 or self._row_order().written:
            raise Unsupported(f"{name}() with DISTINCT, in the order of another value")
        else:
            order = [SortTerm(self._rules.order_key(values[0]), "ASC NULLS FIRST")]
        key = self._rules.equality_key(values[0]) if is_distinct else ""
        separator = node.meta.get("separator")
        if separator and not (isinstance(separator, exp.Literal) and separator.is_string):
            raise Unsupported("a separator that is no text")
        text = separator.name if separator else None
        return Listing(values, order, key, condition, text, has_own_order)

    def _window(self, node: Any) -> Term:
        require_only(node, "this", "partition_by", "order", "over")
        parts = node.args.get("partition_by") or ()
        keys = ", ".join(self._rules.equality_key(self.value(part)) for part in parts)
        order = self._order(node, self.value)
        ending = f" OVER ({f'PARTITION BY {keys}' * bool(keys)}{order})"
        name = node.this.name.lower().removeprefix(FUNCTION_PREFIX)
        if name not in _RANKS:
            return self._totalled(node.this, ending)
        if not order:
            raise Unsupported(f"{name}() without ORDER BY")
        return Term(f"{name}(){ending}", self._rules.rank_type)

    # ---- DISTINCT, UNION, ORDER BY and LIMIT

    def _union(self, node: Any, *, with_order: bool) -> ParsedSelect:
        parts = (part for side in (node.this, node.expression) for part in side.find_all(exp.Query))
        if with_order and any(part.args.get("order") for part in parts):
            raise Unsupported("a list without ORDER BY over sorted parts of a UNION")
        require_only(node, "this", "expression", "distinct", "with_", "order", "limit", "offset")
        sides = [self._below(side) for side in (node.this, node.expression)]
        rows = [
            [self._rules.as_outer_column(t, is_combined=True) for t in side.terms] for side in sides
        ]
        models, columns = zip(*map(self._rules.unify_types, zip(*rows, strict=True)), strict=True)
        parts = (
            side.sql([f"{column[number]} AS c{at}" for at, column in enumerate(columns)])
            for number, side in enumerate(sides)
        )
        alias = self._translation.new_alias()
        terms = [model.with_sql(f"{alias}.c{at}") for at, model in enumerate(models)]
        rest = f" FROM (({') UNION ALL ('.join(parts)})) AS {alias}"
        select = ParsedSelect(sides[0].names, terms, rest)
        is_distinct = bool(node.args.get("distinct"))
        return self._over(node, select, is_distinct=is_distinct, with_order=with_order)

    def _over(
        self, node: Any, select: ParsedSelect, *, is_distinct: bool, with_order: bool
    ) -> ParsedSelect:
        """Return a query over the results of another, with a node's ORDER BY and LIMIT."""
        if not (is_distinct or with_order or node.args.get("limit")):
            return select
        sql, item = self._derived(select, "")
        terms = [read() for _, read in item.columns]
        rest = f" FROM {sql}"
        if is_distinct:
            keys = [*map(self._rules.equality_key, terms)]
            terms = [
                t if t.sql == k else _only_spelling(t) for t, k in zip(terms, keys, strict=True)
            ]
            rest += f" GROUP BY {', '.join(keys)}"
        written = [each.unalias() for each in node.expressions] if not node.is_star else []

        def result(expression: Any) -> Term:
            if expression not in written:
                raise Unsupported("ORDER BY something else than a result of DISTINCT or UNION")
            return terms[written.index(expression)]

        select = ParsedSelect(select.names, terms, rest)
        if with_order:
            ties = RowOrder(tie_breakers=[term.sql for term in terms])
            select = select._replace(order=self._written_order(node, select, result).then(ties))
        return select._replace(rest=rest + self._ending(node, select, result))

    def _ending(self, node: Any, select: ParsedSelect, other: Callable[[Any], Term]) -> str:
        """Return ORDER BY and LIMIT; see `_sorted_by`."""

        limits = ""
        for word in ("limit", "offset"):
            if part := node.args.get(word):
                require_only(part, "expression")
                if not (isinstance(part.expression, exp.Literal) and part.expression.is_int):
                    raise Unsupported("a number of rows that is no constant")
                limits += f" {word.upper()} {part.expression.name}"
        if limits and not node.args.get("order"):
            raise Unsupported("LIMIT without ORDER BY")
        return limits and self._order(node, partial(_sorted_by, select, other)) + limits

    def _written_order(
        self, node: Any, select: ParsedSelect, other: Callable[[Any], Term]
    ) -> RowOrder:
        order = node.args.get("order")
        if not order or not (self._rules.sorts_subqueries or node.args.get("limit")):
            return RowOrder()
        return RowOrder(self._sort_terms(order, partial(_sorted_by, select, other)))

    def _order(self, node: Any, translate: Callable[[Any], Term]) -> str:
        if not node.args.get("order"):
            return ""
        return f" ORDER BY {order_sql(self._sort_terms(node.args['order'], translate))}"

    def _sort_terms(self, order: Any, translate: Callable[[Any], Term]) -> list[SortTerm]:
        terms = []
        for part in order.expressions:
            require_only(part, "this", "desc", "nulls_first")
            direction = "DESC" if part.args.get("desc") else "ASC"
            nulls = "FIRST" if part.args.get("nulls_first") else "LAST"
            key = self._rules.order_key(translate(part.this))
            terms.append(SortTerm(key, f"{direction} NULLS {nulls}"))
        return terms

    # ---- subqueries

    def _only_result(self, node: Any) -> tuple[ParsedSelect, Term]:
        select = self._below(node)
        if len(select.terms) != 1:
            raise Unsupported("a subquery with several columns")
        return select, self._rules.as_outer_column(select.terms[0])

    def _scalar(self, node: Any) -> Term:
        select, result = self._only_result(node)
        model, _ = self._rules.unify_types([result])  # it is no column any more
        return model.with_sql(f"({select.sql()})")

    def _exists(self, node: Any) -> Term:
        require_only(node, "this")
        select = self._below(node.this)
        is_grouped = self._has_aggregate(bare(node.this))
        return Term(f"EXISTS ({select.sql(None if is_grouped else ['1'])})", "bool")

    def _in_subquery(self, value: Term, query: Any) -> str:
        select, result = self._only_result(query)
        left, right = self._rules.compared(value, result, is_ordered=False)
        return f"({left} IN ({select.sql([right])}))"


def _sorted_by(select: ParsedSelect, other: Callable[[Any], Term], expression: Any) -> Term:
    """Translate a term of ORDER BY.

    other: translates what is no name or number of a result.
    """
    if isinstance(expression, exp.Literal) and expression.is_int:
        return select.terms[int(expression.name) - 1]
    name = expression.name.lower()
    if isinstance(expression, exp.Column) and not expression.table and name in select.names:
        if select.names.count(name) > 1:
            raise Unsupported(f"ORDER BY {name}, which several results are called")
        return select.terms[select.names.index(name)]
    if not expression.find(exp.Column, exp.Star):
        raise Unsupported("ORDER BY a constant")
    return other(expression)


def _name_of(node: Any) -> str:
    """Return the name of a called function; empty for other nodes."""
    return (
        str(node.name.lower().removeprefix(FUNCTION_PREFIX))
        if isinstance(node, exp.Anonymous)
        else ""
    )


def _renamed(select: ParsedSelect, node: Any) -> ParsedSelect:
    """Give a subquery the list of columns after its name."""
    return select._replace(names=[name.lower() for name in node.alias_column_names] or select.names)


def _only_spelling(key: Term) -> Term:
    """Return a group's key. The query fails if equal keys differ in spelling, because the source
    database could show any of them."""
    is_alone = f"count(DISTINCT {key.sql}) < 2"
    return key.with_sql(
        f"aegis_guard(min(DISTINCT {key.sql}), {is_alone}, 'a group in two spellings')"
    )


def _with_casts_as_calls(query: str, connector: str) -> str:
    """Turn each CAST into a call of `CAST`, since sqlglot merges the names of different types."""
    lexemes = [*lexemes_in(query, connector)]
    edits = []
    for number, lexeme in enumerate(lexemes):
        if lexeme.word != "cast" or lexemes[number + 1].word != "(":
            continue
        depth = 0
        first = 0
        for last in range(number + 1, len(lexemes)):
            word = lexemes[last].word
            depth += (word == "(") - (word == ")")
            first = last if (word, depth) == ("as", 1) else first
            if not depth:
                break
        words = " ".join(each.text.lower() for each in lexemes[first + 1 : last])
        edits.append((lexeme.start, lexeme.end, CAST))
        edits.append((lexemes[first].start, lexemes[last].start, f", {text_literal(words)}"))
    for start, end, text in sorted(edits, reverse=True):
        query = query[:start] + text + query[end:]
    return query
