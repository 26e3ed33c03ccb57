"""Simulated nodes that form their cluster themselves, lose disks, and get old copies back."""
