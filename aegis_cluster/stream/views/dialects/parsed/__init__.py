"""The code that the translations of MySQL and SQLite share. These databases show no analyzed query,
so sqlglot parses the text, and `queries` finds the names and types."""
