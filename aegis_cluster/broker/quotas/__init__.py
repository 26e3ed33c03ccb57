"""Quotas: their table, the rate tracker of the controller, and the delays of a shard."""
