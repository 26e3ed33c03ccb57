"""Administration of a cluster: its status, nodes, moves, ACLs, quotas and tokens."""
