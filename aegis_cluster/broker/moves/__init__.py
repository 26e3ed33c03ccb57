"""Moves replicas and leaders between nodes, as the metadata asks for."""
