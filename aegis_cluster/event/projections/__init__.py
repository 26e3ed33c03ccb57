"""Support for a projection's runner: rebuilds, and its bookkeeping in the database."""
