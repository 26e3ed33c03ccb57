"""Support for a projection's runner: rebuilds, and its records in the target."""
