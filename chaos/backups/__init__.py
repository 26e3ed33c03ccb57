"""Backups in the simulator: taken, killed and removed under faults, and each one checked."""
