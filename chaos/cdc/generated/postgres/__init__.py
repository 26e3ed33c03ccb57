"""The moves and the plain SELECT for PostgreSQL."""
