"""Tiered storage: moves old records to remote storage, and reads them from there."""
