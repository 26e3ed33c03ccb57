"""Backups of a whole cluster, in a directory or an object store; see docs/design/backups.md."""
