"""The parts of a running `ShardStore`, each with its own state."""
