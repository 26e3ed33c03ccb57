"""Live tables: captured tables, joins and groups that follow updates and deletes, without any I/O.

Between two steps a change is a key with its new row, or with None. Each step stores what it has
taken from a row, and takes exactly that back when the row changes.

A captured table is a copy of a database's table, read from its feed. A row's *name* is its encoded
key, and its *route* is its group key or foreign key. A *side* is the index of an input.
"""
