"""Topics as tables: Arrow for pandas and Polars, and SQL by DuckDB. It needs the extra `sql`.

`records` reads a topic, `rows` takes its batches apart, and `decoding` makes JSON of each format.
`shapes` and `scalars` say which columns that makes, and `fields` fills them, unless the quick
`parser` can. A `table` joins these. `statement` finds what a query names, `bounds` the offsets that
its conditions leave, and `sql` runs it. All that blocks, so `calls` gives it a thread, and `source`
its batches. `derived` adds the tables that are no topics: `view_rows` and `current_rows`.
"""
