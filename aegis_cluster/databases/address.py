"""Reads the ways in which a program names a target database."""

from __future__ import annotations

import os
import re
from typing import Final, NamedTuple

_POSTGRES: Final = re.compile(r"postgres(ql)?://|(.* )?(host|hostaddr|dbname|service) ?=")
_SQLITE: Final = re.compile(r"^sqlite:(///?)?")
ALLOWED: Final = "the path of a SQLite file, a postgresql:// URL, a SQLiteTarget or PostgresTarget"


class _Unchosen(str):
    __slots__ = ()


SEARCH_PATH: Final[str] = _Unchosen("public")
"""The default of `schema=`. It is `public`, unless the connection has another `search_path`."""


def explicit_schema(schema: str) -> str | None:
    """Return the schema that a program has named; None if it follows the search path."""
    return None if isinstance(schema, _Unchosen) else schema


def sqlite_path(address: str | os.PathLike[str]) -> str:
    """Return the file of `sqlite:shop.db`, or of a path. As in SQLAlchemy, `sqlite:///shop.db` is
    relative, and `sqlite:////var/shop.db` absolute."""
    return _SQLITE.sub("", os.fsdecode(address))


class Address(NamedTuple):
    """A database.

    place: a path, or what libpq takes.
    schema: None follows the search path.
    """

    place: str
    is_postgres: bool
    schema: str | None = None

    @classmethod
    def of(cls, given: object) -> Address | None:
        """Return the address of a URL, a path or a target; None for anything else."""
        if isinstance(given, HasAddress):
            return given._address  # noqa: SLF001
        if not isinstance(given, str | os.PathLike):
            return None
        if isinstance(given, str) and _POSTGRES.match(given):
            return cls(given, True)
        path = sqlite_path(given)
        return None if not path or "://" in path else cls(path, False)


class HasAddress:
    """The base of target database objects, which are accepted wherever an address is."""

    _address: Address


type DatabaseLocation = str | os.PathLike[str] | HasAddress


def quoted(name: str) -> str:
    """Quote a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'
