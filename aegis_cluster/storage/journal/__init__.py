"""The shard's journal and checkpoints, which need only one sync for many partitions."""
