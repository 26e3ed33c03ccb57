"""Chaos for change data capture, with a real database under load.

Connectors capture the database into a feed, and mirrors copy it, while all of them and the feed's
nodes are disturbed at random. In the end, the rows built from the feed and every copy must equal
the database.

`run` puts everything together. `disturbances` has the faults, and `programs` the processes that
they affect. `sqlite`, `postgres` and `mysql` are the captured databases, and `application` changes
their tables. `checker` compares the results, with the rows that `feed_tables` builds from the feed.
`generated` has many short runs instead, each with other schemas, settings and statements.

The rule it protects: the checker reads the feed as any user would, and reads the tables directly.
"""
