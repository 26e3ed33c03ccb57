"""The moves and the plain SELECT for MySQL and MariaDB."""
