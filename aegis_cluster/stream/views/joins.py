"""Keeps a `SELECT` with joins, conditions and subqueries up to date, without its grouping.

Each result has one row of every table that no outer join can leave out. These tables are
*preserved*, and a result stores the ids of their rows. When such a row changes, its results are
computed again. A change in any other table counts as a change of the rows that it is linked to.

Most readers need neither these ids nor a table. Then the outdated results are computed too, from
the rows as they were.

An item is one use of a relation in the query, and a link is an equality between two items.

For example, when orders change in a join with users, the new results come from a statement of this
form, which runs the original join over only the affected orders:

    WITH o AS NOT MATERIALIZED (FROM orders_delta WHERE w >= 0), u AS NOT MATERIALIZED (FROM users)
    FROM (SELECT u.country, o.total, o.id, u.id FROM o JOIN u ON ...) AS q(c0, c1, origin0, origin1)
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.stream.views.relations import Change, Relation, Tables, numbered, renamed
from aegis_cluster.stream.views.syntax import quoted, text_of

if TYPE_CHECKING:
    from aegis_cluster.stream.views.scopes import JoinLink, RelationUse, SelectAnalysis


class JoinRelation(Relation):
    """The rows of one FROM and WHERE.

    query: selects its columns, and then the ids of the preserved items.
    width: the number of these columns.
    """

    def __init__(self, tables: Tables, query: str, width: int, analysis: SelectAnalysis) -> None:
        self._preserved = preserved = analysis.preserved
        self._others = others = analysis.others()
        super().__init__(tables, width, (item.relation for item in (*preserved, *others)))
        self._query = query
        self._plain = analysis.plain_columns()
        # Whether the same rows give exactly the same results, in any order.
        self._is_repeatable = analysis.is_repeatable
        self._has_table = True
        self._origins = dict(zip(preserved, numbered("origin", len(preserved)), strict=True))
        self._conditions = {item: _condition(link) for item, link in others.items() if link}
        self.sorted_by = "origin0" if preserved else ""
        if unlinked := [item.label for item, link in others.items() if link is None]:
            names = ", ".join(dict.fromkeys(unlinked))
            # The note is shown to the user, in the view's plan.
            self.note = f"rereads all rows when {names} changes, which no equality ties to them"

    def everything(self) -> str:
        return self._over({})

    def _over(self, sources: Mapping[RelationUse, str]) -> str:
        """Return the joining query, as the `FROM` of another one.

        sources: the rows to use for some items, instead of all.
        """
        items = []
        for item in (*self._preserved, *self._others):
            ids = [f"id AS {quoted(item.id_name)}"] if item.has_id else []
            rows = renamed(sources.get(item) or item.relation.rows(), item.columns, *ids)
            items.append(f"{quoted(item.table_name)} AS NOT MATERIALIZED ({rows})")
        names = ", ".join([*self.columns, *self._origins.values()])
        return f"WITH {', '.join(items)} FROM ({self._query}) AS q({names})"

    def change(self, changed: Collection[Relation]) -> Change:
        affected = self._affected(changed)
        if affected is None:
            return super().change(changed)
        stale = []
        fresh = []
        for item, rows, earlier in self._turns(affected):
            stale.append(f"{self._origins[item]} IN (SELECT id FROM {rows})")
            fresh.append(self._over({**earlier, item: f"{rows} WHERE w >= 0"}))
        return Change(
            f"FROM {self.name} WHERE {' OR '.join(stale)}",
            _all_of(fresh),
            may_repeat=not affected.keys().isdisjoint(self._others),
        )

    def _turns(
        self, affected: Mapping[RelationUse, str]
    ) -> Iterator[tuple[RelationUse, str, dict[RelationUse, str]]]:
        """Yield each preserved item with its affected rows, and the unaffected ones of the items
        before it. So a result with several affected rows belongs to the first of them."""
        items = [item for item in self._preserved if item in affected]
        for place, item in enumerate(items):
            earlier = {other: _without(other.relation, affected[other]) for other in items[:place]}
            yield item, affected[item], earlier

    # ---- without a table

    def give_up_table(self) -> None:
        self._has_table = bool(self.note) or not self._is_repeatable

    def look_up_by(self, column: str) -> None:
        if column in self._plain and len(self.inputs) == 1:
            self.inputs[0].look_up_by(self._plain[column])

    def rows(self) -> str:
        return self.name if self._has_table else f"({self.everything()})"

    def fill(self) -> None:
        if self._has_table:
            super().fill()

    def refresh(self, changed: Collection[Relation]) -> bool:
        if self._has_table:
            return super().refresh(changed)
        return bool(self.tables.store(self.delta, self._difference(changed)))

    def _difference(self, changed: Collection[Relation]) -> str:
        """Return a query for the affected results, before and after a change."""
        affected = self._affected(changed)
        assert affected is not None  # it would have a note
        columns = ", ".join(self.columns)
        altered = [
            other for other in (*self._preserved, *self._others) if other.relation in changed
        ]
        parts = []
        for item, rows, earlier in self._turns(affected):
            old = {
                other: _before(other.relation) for other in altered if other not in (item, *earlier)
            }
            if old:
                stale = self._over({**earlier, **old, item: f"{rows} WHERE w <= 0"})
                fresh = self._over({**earlier, item: f"{rows} WHERE w >= 0"})
                parts.append(f"SELECT {columns}, -1 AS w FROM ({stale})")
                parts.append(f"SELECT {columns}, 1 AS w FROM ({fresh})")
            else:  # one join does for both, with the weight in the place of the id
                both = self._over({**earlier, item: f"(SELECT * REPLACE (w AS id) FROM {rows})"})
                parts.append(f"SELECT {columns}, {self._origins[item]} AS w FROM ({both})")
        if affected.keys().isdisjoint(self._others):
            return _all_of(parts)
        return self._without_repeats(_all_of(parts), self.columns)

    # ---- which rows a change concerns

    def _affected(self, changed: Collection[Relation]) -> dict[RelationUse, str] | None:
        """Return tables like deltas, with the rows that count as changed; None: all do. Those that
        are only linked to a change have the weight 0."""
        affected: dict[RelationUse, str] = {}
        linked: dict[RelationUse, list[str]] = {}
        for number, item in enumerate((*self._others, *self._preserved)):
            relation = item.relation
            delta = item.relation.delta
            if item in linked:
                distinct = "DISTINCT ON (id)" if len(linked[item]) > 1 else ""
                rows = f"SELECT {distinct} *, 0 AS w FROM ({_all_of(linked[item])})"
                if relation in changed:
                    rows += f" ANTI JOIN {delta} USING (id) UNION ALL FROM {delta}"
                affected[item] = f"{self.name}_affected{number}"
                self.tables.store(affected[item], rows)
            elif relation in changed:
                affected[item] = delta
            if item in affected and item in self._others:
                if (link := self._others[item]) is None:
                    return None
                linked.setdefault(link.target, []).append(self._linked(item, link, affected[item]))
        return affected

    def _linked(self, item: RelationUse, link: JoinLink, rows: str) -> str:
        """Return a query for the rows that these rows of an item are linked to."""
        item_columns, condition = self._conditions[item]
        keys = f"SELECT {item_columns} FROM ({renamed(rows, item.columns)}) AS {quoted(item.alias)}"
        target = link.target
        named = renamed(f'{target.relation.rows()} AS "#row"', target.columns, '"#row"')
        found = f'SELECT unnest("#row") FROM ({named}) AS {quoted(target.alias)}'
        if link.is_membership:  # a null on either side can change the answer of IN
            return f"{found} WHERE ({condition} IN ({keys})) IS NOT FALSE"
        return f'{found} SEMI JOIN ({keys}) AS "#keys" ON {condition}'


def _all_of(queries: Sequence[str]) -> str:
    return " UNION ALL ".join(f"({query})" for query in queries)


def _without(relation: Relation, rows: str) -> str:
    return f"{relation.rows()} ANTI JOIN {rows} USING (id)"


def _before(relation: Relation) -> str:
    """Return the rows that a relation had before its delta."""
    removed = f"SELECT * EXCLUDE (w) FROM {relation.delta} WHERE w < 0"
    return f"(FROM {_without(relation, relation.delta)} UNION ALL {removed})"


def _condition(link: JoinLink) -> tuple[str, str]:
    """Return what to select from the rows of a link's item, and how its target matches that."""
    item_keys = ", ".join(
        f'{text_of(expression)} AS "#key{at}"' for at, (expression, _) in enumerate(link.equal)
    )
    theirs = [f"({text_of(expression)})" for _, expression in link.equal]
    if link.is_membership:
        return item_keys, theirs[0]
    return item_keys, " AND ".join(f'"#key{at}" = {text}' for at, text in enumerate(theirs))
