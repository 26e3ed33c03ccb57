"""The shard's journal and checkpoints, which need only one sync for many partitions.

A shard is one of a node's broker processes.
"""
