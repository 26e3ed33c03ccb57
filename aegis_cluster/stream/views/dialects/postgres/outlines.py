"""Finds what a query of PostgreSQL depends on, also through views, and the key of its rows."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.postgres.types import FIRST_USER_OID
from aegis_cluster.stream.views.dialects.postgres import trees
from aegis_cluster.stream.views.dialects.postgres.trees import PgNode, nodes_below, results_of
from aegis_cluster.stream.views.dialects.session import ANY_COLUMN, ANY_TABLE

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.postgres.objects import PgFunction, PgObjects

_FUNCTION_FIELDS: Final = ("funcid", "opfuncid", "aggfnoid", "winfnoid")
_OF_THE_CLOCK: Final = re.compile(
    r"(now|(transaction|statement)_timestamp)\(\)|age\(timestamp(tz)?\)"
)
_OF_THE_DATABASE: Final = re.compile(
    r"pg_(?!typeof|size_pretty|sleep|column_size).*|has_.*|.*_to_xml.*|ts_stat|ts_rewrite|lo_.*"
    r"|.*_description|currval|enum_(range|first|last)|to_reg.*"
)
_LAST_OF_THE_CLOCK: Final = 8
"""The later kinds of `SQLVALUEFUNCTION` are names, such as `current_user`."""
_WHOLE_ROW: Final = 7
"""The member of `selectedCols` for a whole row. The columns follow by their numbers."""


class PgDependencies:
    """The tables that a query reads, and what makes it `unfollowed` or `varying`."""

    def __init__(self, query: PgNode, objects: PgObjects, publication: str) -> None:
        self._objects = objects
        self._publication = publication
        self._read_names: set[str] = set()
        self._reads_server = False
        self._seen: set[int] = set()
        self.tables: list[str] = []
        self.unfollowed = ""
        self.varying = ""
        self.reads_settings = False
        self.has_own_functions = False
        self._columns: set[tuple[str, str]] = set()
        self._reads_unknown = False
        self.versions: set[str] = set()
        """The versions of the relations that it reads, and how its columns were resolved."""
        for node in self._nodes(query):
            self._note(node)
        relations = [*map(objects.relation, self._seen)]
        # A view reads its tables with the policies of its owner.
        if any(each.query and each.is_of_another_user for each in relations):
            for relation in (each for each in relations if each.has_policies):
                self.unfollowed = f"the row security of {relation.full_name}"

    @property
    def polled(self) -> frozenset[str]:
        return frozenset(() if self._reads_server else self._read_names)

    @property
    def columns_read(self) -> frozenset[tuple[str, str]]:
        is_open = self._reads_unknown or self._reads_server
        return frozenset([*self._columns, *[(ANY_TABLE, ANY_COLUMN)] * is_open])

    def _nodes(self, query: PgNode) -> Iterator[PgNode]:
        for node in nodes_below(query):
            yield node
            is_relation = node.get("rtekind") == trees.TABLE and node["inFromCl"]
            if is_relation and node["relid"] not in self._seen:
                self._seen.add(node["relid"])
                relation = self._objects.relation(node["relid"])
                self.versions.add(relation.version)
                self._reads_server |= node["relid"] < FIRST_USER_OID or node["relkind"] == "S"
                self._reads_unknown |= node["relkind"] in ("m", "f")
                self._read_names.add(relation.name)
                if relation.has_policies:
                    self._read_names.add(ANY_TABLE)
                if relation.query is not None:
                    yield from self._nodes(relation.query)
                elif obstacle := relation.obstacle_in(self._publication):
                    self.unfollowed = f"{relation.full_name}, which {obstacle}"
                else:
                    self.tables.append(relation.feed_name)

    def _note(self, node: PgNode) -> None:
        if "selectedCols" in node and node.get("relid"):
            table = self._objects.relation(node["relid"]).full_name
            names = {0: ANY_COLUMN} | self._objects.attributes(node["relid"])
            members = node["selectedCols"][1:]  # a set begins with a letter
            self._columns.add((table, ""))
            self._columns.update((table, names.get(n - _WHOLE_ROW, "")) for n in members)
        if node["node"] == "VAR":
            self.versions.add(f"{node['varattno']} {node['vartype']} {node['varcollid']}")
        if node["node"] == "SQLVALUEFUNCTION" and node["op"] <= _LAST_OF_THE_CLOCK:
            self.varying = "the current date or time"
        for field in _FUNCTION_FIELDS:
            if node.get(field):
                self._note_function(self._objects.function(node[field]))

    def _note_function(self, function: PgFunction) -> None:
        name = f"{function.name}()"
        if function.is_built_in:
            self.reads_settings |= function.name == "current_setting"
            if _OF_THE_DATABASE.fullmatch(function.name):
                self.unfollowed = f"{name}, which reads the database"
                self._reads_server = True
            if function.volatility == "v" or _OF_THE_CLOCK.fullmatch(function.signature):
                self.varying = name
            return
        self.has_own_functions = True
        if function.volatility != "i" or function.has_query:
            self.unfollowed = f"{name}, which may read any table"
            self._read_names.add(ANY_TABLE)
            self._reads_unknown = True
        if function.volatility != "i":
            self.varying = name


def not_null_places(query: PgNode, objects: PgObjects) -> list[int]:
    """Return the numbers of the results that copy a `NOT NULL` column, if nothing adds nulls."""
    nodes = [*nodes_below(query)]
    if any(n.get("jointype") or n.get("groupingSets") or n.get("setOperations") for n in nodes):
        return []
    return [
        number
        for number, result in enumerate(results_of(query))
        if result["resorigtbl"]
        and result["resorigcol"] in objects.relation(result["resorigtbl"]).not_null
    ]


def key_places(query: PgNode, ctes: tuple[PgNode, ...] = ()) -> list[int]:
    """Return the numbers of the results that a query's rows are grouped by; none unless it returns
    them all."""
    results = results_of(query)
    if query["groupingSets"] or query["hasTargetSRFs"] or query["setOperations"]:
        return []
    clauses = query["distinctClause"] if query["hasDistinctOn"] else query["groupClause"]
    if not clauses:
        return _inherited_key(query, (*(query["cteList"] or ()), *ctes))
    places = {entry["ressortgroupref"]: number for number, entry in enumerate(results)}
    wanted = [clause["tleSortGroupRef"] for clause in clauses]
    return [places[each] for each in wanted] if places.keys() >= {*wanted} else []


def _inherited_key(query: PgNode, ctes: tuple[PgNode, ...]) -> list[int]:
    """Return the key of the one subquery that a query selects from."""
    items = query["jointree"]["fromlist"] or []
    if len(items) != 1 or items[0]["node"] != "RANGETBLREF":
        return []
    entry = query["rtable"][items[0]["rtindex"] - 1]
    named = (cte["ctequery"] for cte in ctes if cte["ctename"] == entry.get("ctename"))
    if (inner := entry.get("subquery") or next(named, None)) is None:
        return []
    places = {
        result["expr"]["varattno"] - 1: number
        for number, result in enumerate(results_of(query))
        if result["expr"]["node"] == "VAR"
    }
    key = key_places(inner, tuple(cte for cte in ctes if cte["ctequery"] is not inner))
    return [places[each] for each in key] if places.keys() >= {*key} else []
