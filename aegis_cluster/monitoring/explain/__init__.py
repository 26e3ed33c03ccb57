"""Explains why something makes no progress, which nodes or members are involved, and what to do.

`gather` asks the cluster; it never waits for the broken part, since each broker process reports on
itself. `topics`, `partitions`, `groups`, `subscriptions` and `transactions` decide: descriptions
in, findings out. They report something as working only if a description proves it.
"""
