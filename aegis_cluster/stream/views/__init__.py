"""Materialized views in SQL, as stream processing steps. DuckDB parses, binds and evaluates them.

The inputs of a task's views are logs of column pages in its state (`input_log`, `input_steps`).
`view_set` applies them to one durable `database`, which has each table once (`sources`). There,
`compiler` splits each query into `relations`, which follow the changes of their inputs by a few
statements (`query_plan`). `step` passes the difference to `results`, and keeps a view's failures.
`stream.freshness` is for the programs that read views.

A *page* is a stored batch of rows. A *relation* is a part of a query with its own table in DuckDB.
Its *delta* has the rows that the last change has removed or added, with a weight `w` of -1 or 1. A
*misfit* is a value that does not fit its column's type.
"""
