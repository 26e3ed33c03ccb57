"""The program that each long-running command runs; see `runner.program`."""
