"""Connections to PostgreSQL, whose driver is optional."""

from __future__ import annotations

from typing import Any, Final

from aegis_cluster.basics.extras import install
from aegis_cluster.errors import SourceError

PATIENCE: Final = {
    "connect_timeout": 10, "keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 3,
    "tcp_user_timeout": 25_000,
}  # fmt: skip
"""Defaults for an address that does not set them. A server that vanishes is detected after about 25
s; the operating system's own limit is 15 minutes."""


def library() -> Any:
    """Return the module psycopg2. Raises `SourceError` if it is not installed."""
    try:
        import psycopg2
        import psycopg2.errors
        import psycopg2.extensions
        import psycopg2.extras
    except ImportError as error:
        raise SourceError(f"PostgreSQL needs psycopg2: {install('postgres')}.") from error
    return psycopg2


def connect(dsn: str, **options: Any) -> Any:
    """Open a connection of psycopg2."""
    given = library().extensions.parse_dsn(dsn)
    patience = {name: value for name, value in PATIENCE.items() if name not in given}
    return library().connect(dsn, **patience, **options)
