"""Names a database for people who watch its readers and writers. No name has a password."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import lru_cache

from aegis_cluster.basics.text.passwords import without_passwords
from aegis_cluster.databases.address import Address
from aegis_cluster.databases.postgres import import_driver

_POSTGRES = "postgresql://"


def name_of(database: object) -> str:
    """Return the URL or the file of an address or a target; else what it calls itself. Folders are
    left out, since they often change with each deployment."""
    if (address := database if isinstance(database, Address) else Address.of(database)) is None:
        name = getattr(database, "name", None) or getattr(database, "__name__", None)
        return without_passwords(name) if isinstance(name, str) else type(database).__name__
    if address.is_postgres:
        return _url_of(address.place) + (f".{address.schema}" if address.schema else "")
    return os.path.basename(address.place)


def short(name: str) -> str:
    return name.removeprefix(_POSTGRES)


@lru_cache(maxsize=64)
def _url_of(dsn: str) -> str:
    with suppress(Exception):  # whoever connects says what is wrong
        parts = import_driver().extensions.parse_dsn(dsn)
        server = ":".join(parts[part] for part in ("host", "port") if part in parts)
        place = f"{server}/{parts.get('dbname', '')}"
        if "@" not in place:  # or it has a part of a password that was not escaped
            return _POSTGRES + place
    return _POSTGRES + "?"
