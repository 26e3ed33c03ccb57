"""Translates the queries of MySQL and MariaDB."""
