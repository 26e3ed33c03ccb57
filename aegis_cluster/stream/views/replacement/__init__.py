"""Replaces a materialized view of PostgreSQL by a table of the same name, and restores it."""
