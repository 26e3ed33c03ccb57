"""Brings the replicas on this shard (broker process) in line with the metadata."""
