"""What builds, tests and documents the project. It is not installed."""
