"""The cluster view: soft state that all nodes share, and leases. Each node hosts it in one process.

Nodes announce their shards, start times and load, and clients request leases; every node has the
same table of both. PySyncObj replicates it in memory only, over our own ZeroMQ sockets. `leases`,
`table` and `frames` are pure; `replica` and `transport` adapt the library; `view` is what that
process calls.

The rule it protects: the view can never cause a loss of data. Routing, failover and the replicas in
`status` use shard links and Raft instead, and the log fences the holder of a lease. If the view is
wrong, split or down, only the load figures and the leases are missing until it recovers. It
recovers by itself, because nodes repeat their announcements and a copy that differs is rebuilt.
Nothing that arrives is ever unpickled (`no_pickle`).
"""
