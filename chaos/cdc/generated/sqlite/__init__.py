"""The moves and the plain SELECT for SQLite."""
