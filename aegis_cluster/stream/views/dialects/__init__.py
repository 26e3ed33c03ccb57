"""Views that mean what their source database means by their SQL.

A `source_query` asks its database what a query reads, through a `session`. The package of that
database then translates the query for DuckDB, if all its parts are on an allow-list. `macros` has
the guards with which a translation fails at a value for which it is not known to be right.

Any other view, and one whose translation has failed, is a `recomputation` by the source itself.

A query is *unfollowed* if it reads something that is not captured, and *varying* if time alone
changes its result. A *model* is a `Term` of which only the type counts.
"""
