"""Brings the replicas on this shard in line with the metadata."""
