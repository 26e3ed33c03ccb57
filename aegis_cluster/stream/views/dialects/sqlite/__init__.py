"""Translates SQLite's queries, for columns whose values have the type that they declare."""
