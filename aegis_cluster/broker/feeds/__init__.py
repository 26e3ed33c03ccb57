"""Change feeds: the topics of change data capture, which one connector at a time writes to."""
