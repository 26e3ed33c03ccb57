"""Adds partitions to a topic without losing the order of its keys; see design/growth.md."""
