"""Nodes come and go under load, and the cluster comes back from a backup taken meanwhile."""
