"""Kafka's clients and the registry's in the simulator; `simulation` adds them to its seeds."""
