"""The sockets and links of a shard."""
