"""Writes rows with a change feed's values to other databases, for mirrors and for table sinks."""
