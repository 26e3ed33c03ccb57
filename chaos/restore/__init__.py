"""Simulated restores: a backup of a busy cluster becomes a new one, while the restore is killed."""
