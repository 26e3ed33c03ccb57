"""The parts of a running `ShardStore`, each with its own state.

A shard is one of a node's broker processes.
"""
