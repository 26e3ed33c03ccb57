"""Simulates the loss of a majority, and the way back: `python -m chaos.recovery --seeds 100`."""
