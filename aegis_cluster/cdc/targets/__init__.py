"""Writes rows with a feed's values to other databases, for mirrors and for table sinks."""
