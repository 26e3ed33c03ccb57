"""A shard: its replicas, its requests, and its event loop."""
