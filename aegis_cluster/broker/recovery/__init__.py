"""A shard's part in the recovery from a lost majority; see docs/internals/design/recovery.md.

A shard is one of a node's broker processes.
"""
