"""The sockets and links of a shard.

A shard is one of a node's broker processes.
"""
