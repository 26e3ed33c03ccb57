"""Translates PostgreSQL's queries, from the `trees` into which the server itself has analyzed them.

Such a tree has the type of each expression, and the exact function behind each operator and cast.
`rules` and `aggregates` are the allow-list of these functions.
"""
