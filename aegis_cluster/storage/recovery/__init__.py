"""Checks and repairs a shard's files after a restart."""
