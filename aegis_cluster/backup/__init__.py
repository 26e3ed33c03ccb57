"""Backups in a directory or an object store; see docs/internals/design/replication.md#backups."""
