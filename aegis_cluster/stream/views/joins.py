"""Keeps a `SELECT` with joins, conditions and subqueries up to date, without its grouping.

Each result has one row of every table that no outer join can leave out. These tables are
*preserved*, and a result stores the ids of their rows. When such a row changes, its results are
computed again. A change in any other table counts as a change of the rows that it is linked to.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.stream.views.relations import Change, Relation, Tables, numbered, renamed
from aegis_cluster.stream.views.syntax import quoted, text_of

if TYPE_CHECKING:
    from aegis_cluster.stream.views.scopes import Item, Link


class Joined(Relation):
    """query: selects its columns, and then the ids of the preserved items.
    others: the other items, each before the one that it is linked to. Without a link, its changes
    concern all results."""

    def __init__(
        self,
        tables: Tables,
        query: str,
        width: int,
        preserved: Sequence[Item],
        others: Mapping[Item, Link | None],
    ) -> None:
        super().__init__(tables, width, (item.relation for item in (*preserved, *others)))
        self._query = query
        self._preserved = preserved
        self._others = others
        self._origins = dict(zip(preserved, numbered("origin", len(preserved)), strict=True))
        self._conditions = {item: _condition(link) for item, link in others.items() if link}
        if unlinked := [item.label for item, link in others.items() if link is None]:
            names = ", ".join(dict.fromkeys(unlinked))
            self.note = f"rereads all rows when {names} changes, which no equality ties to them"

    def everything(self) -> str:
        return self._over({})

    def _over(self, sources: Mapping[Item, str]) -> str:
        """sources: the rows to use for some items, instead of all."""
        items = []
        for item in (*self._preserved, *self._others):
            ids = [f"id AS {quoted(item.id_name)}"] if item.has_id else []
            rows = renamed(sources.get(item, item.relation.name), item.columns, *ids)
            items.append(f"{quoted(item.table_name)} AS NOT MATERIALIZED ({rows})")
        names = ", ".join([*self.columns, *self._origins.values()])
        return f"WITH {', '.join(items)} FROM ({self._query}) AS q({names})"

    def change(self, changed: Collection[Relation]) -> Change:
        affected = self._affected(changed)
        if affected is None:
            return super().change(changed)
        sources: dict[Item, str] = {}
        stale, fresh = [], []
        for item in self._preserved:
            if rows := affected.get(item):
                stale.append(f"{self._origins[item]} IN (SELECT id FROM {rows})")
                fresh.append(self._over({**sources, item: f"{rows} WHERE w > 0"}))
                # A result with several affected rows belongs to the first of them.
                sources[item] = f"{item.relation.name} ANTI JOIN {rows} USING (id)"
        return Change(
            f"FROM {self.name} WHERE {' OR '.join(stale)}",
            " UNION ALL ".join(f"({query})" for query in fresh),
            may_repeat=any(item in affected for item in self._others),
        )

    def _affected(self, changed: Collection[Relation]) -> dict[Item, str] | None:
        """Return tables like deltas, with the rows that count as changed; None: all do."""
        affected: dict[Item, str] = {}
        linked: dict[Item, list[str]] = {}
        for number, item in enumerate((*self._others, *self._preserved)):
            relation = item.relation
            if item in linked:
                rows = f"SELECT *, 1 AS w FROM {relation.name}"
                rows += f" WHERE id IN ({' UNION ALL '.join(linked[item])})"
                if relation in changed:
                    delta = relation.delta
                    rows += f" AND id NOT IN (SELECT id FROM {delta}) UNION ALL FROM {delta}"
                affected[item] = f"{self.name}_affected{number}"
                self.tables.store(affected[item], rows)
            elif relation in changed:
                affected[item] = relation.delta
            if item in affected and item in self._others:
                if (link := self._others[item]) is None:
                    return None
                linked.setdefault(link.target, []).append(self._linked(item, link, affected[item]))
        return affected

    def _linked(self, item: Item, link: Link, rows: str) -> str:
        """Return a query for the ids of the rows that these rows of an item are linked to."""
        own, condition = self._conditions[item]
        keys = f"SELECT {own} FROM ({renamed(rows, item.columns)}) AS {quoted(item.alias)}"
        target = link.target
        named = renamed(target.relation.name, target.columns, 'id AS "#id"')
        ids = f'SELECT "#id" FROM ({named}) AS {quoted(target.alias)}'
        if link.is_membership:  # a null on either side can change the answer of IN
            return f"{ids} WHERE ({condition} IN ({keys})) IS NOT FALSE"
        return f'{ids} SEMI JOIN ({keys}) AS "#keys" ON {condition}'


def _condition(link: Link) -> tuple[str, str]:
    """Return what to select from the rows of a link's item, and how its target matches that."""
    own = ", ".join(f'{text_of(it)} AS "#key{at}"' for at, (it, _) in enumerate(link.equal))
    theirs = [f"({text_of(it)})" for _, it in link.equal]
    if link.is_membership:
        return own, theirs[0]
    return own, " AND ".join(f'"#key{at}" = {text}' for at, text in enumerate(theirs))
