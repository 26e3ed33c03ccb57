"""Quotas: their table, the rate tracker of the controller, and the delays of a shard.

A shard is one of a node's broker processes.
"""
