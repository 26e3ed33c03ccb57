"""Tests that run the `py` and `sh` blocks of the manual."""
