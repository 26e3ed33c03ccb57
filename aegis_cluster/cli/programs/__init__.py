"""What each long-running command runs; see `runner.program`."""
