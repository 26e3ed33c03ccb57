"""A shard (one worker process of a node): its replicas, its requests, and its event loop."""
