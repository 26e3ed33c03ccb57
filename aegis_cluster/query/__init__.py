"""Topics as tables: Arrow for pandas and Polars, and SQL by DuckDB. It needs the extra `sql`.

`rows` takes stored batches apart, `shapes` says which columns payloads make, and `fields` fills
them, unless the quick `parser` can. A `table` reads a topic with these. `statement` finds what a
query names, `bounds` the offsets that its conditions leave, and `sql` runs it. All that blocks, so
`calls` gives it a thread, and `source` its batches.
"""
