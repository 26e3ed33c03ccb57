"""Materialized views in SQL, as steps of live tables. DuckDB parses, binds and evaluates them.

`compiler` splits a query into `relations`, each of which follows the changes of its inputs by a few
statements. These run in the view's own `database`, which is only a cache: `step` fills it from the
stored tables and `messages` at each start, and `results` keeps its rows in the task's state.
`freshness` is for the programs that read views.
"""
