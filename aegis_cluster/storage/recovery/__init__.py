"""Checks and repairs a shard's files after a restart.

A shard is one of a node's broker processes.
"""
