"""A shard's part in the recovery from a lost majority; see docs/internals/design/cluster.md."""
