"""Database servers that only our own tests and soaks start."""
