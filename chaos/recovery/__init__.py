"""Simulates the loss of a majority, and the way back."""
