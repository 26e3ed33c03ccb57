"""Quotas: their table, the ledger of the controller, and the delays of a shard."""
