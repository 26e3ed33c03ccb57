"""One node: its identity, its settings and the supervisor of its shard processes.

A node's configuration
file (`nodes/node-1.toml`) and its data directory determine what runs. The supervisor starts shard
processes, restarts them and logs what happens to them. This package also has the commands that
start and stop nodes on this machine. It never touches a partition's files or a shard's sockets. The
identity, which decides who may vote, is in a checksummed file that is synced before anything runs.
"""
