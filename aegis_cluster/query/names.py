"""The names of columns. SQL ignores their case, and JSON does not.

The rule it protects: of fields that differ only in case, a name reads the one that it spells.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import Any, Final

import pyarrow as pa

from aegis_cluster.errors import Misuse

PREFIX: Final = "payload_"
_PREFIXES: Final = re.compile(f"^({PREFIX})+")
_ESCAPED_LETTER: Final = r"\\u00(3[0-9]|[4-7])"


def stem_of(name: str) -> str:
    """Return what is the same for a field and for every name that may read it."""
    return _PREFIXES.sub("", name.lower())


def built_in_columns(
    built_in: Iterable[str], fields: Iterable[str], spelled: Collection[str]
) -> dict[str, str]:
    """Return the built-in value of each column. A field takes the name from it, and it gets an
    underscore, unless the query calls that field by its prefixed name."""
    names = {name.lower() for name in spelled}
    taken = {name.lower() for name in fields if PREFIX + name.lower() not in names}
    columns = {}
    for name in built_in:
        column = name
        while column in taken:
            column = f"_{column}"
        columns[column] = name
        if f"_{name}" in names - taken:
            columns[f"_{name}"] = name
    return columns


def columns_of(
    fields: Collection[str], spelled: Collection[str], reserved: Iterable[str] = ()
) -> dict[str, str]:
    """The field of each column.

    spelled: the names in the query.

    Raises `Misuse`.
    """
    taken = set(reserved)
    columns = {}
    _refuse_ambiguous([name for name in fields if name.lower() not in taken], spelled)

    def rank(name: str) -> tuple[bool, bool]:
        is_reserved = name.lower() in taken
        return is_reserved or name not in spelled, (PREFIX + name in spelled) != is_reserved

    for name in sorted(fields, key=rank):
        column = name
        while column.lower() in taken:
            column = PREFIX + column
        taken.add(column.lower())
        columns[name] = column
    return {columns[name]: name for name in fields}


def _refuse_ambiguous(fields: Iterable[str], spelled: Collection[str]) -> None:
    alike: dict[str, list[str]] = {}
    for name in fields:
        alike.setdefault(name.lower(), []).append(name)
    for name in sorted(spelled):
        twins = alike.get(name.lower(), [])
        if len(twins) > 1 and sum(twin in spelled for twin in twins) != 1:
            first, other, *_ = sorted(twins)
            raise Misuse(
                f'SQL cannot tell the fields "{first}" and "{other}" apart. Spell one exactly;'
                f' for both, write "{first}" and "{PREFIX}{other}".'
            )


def for_sql(kind: Any, spelled: Collection[str]) -> Any:
    """An Arrow type with the same layout, whose structs have such names, and which marks UUIDs."""
    if pa.types.is_struct(kind):
        columns = columns_of([field.name for field in kind], spelled)
        return pa.struct(
            {c: for_sql(kind.field(name).type, spelled) for c, name in columns.items()}
        )
    if pa.types.is_map(kind):
        return pa.map_(kind.key_type, for_sql(kind.item_type, spelled))
    if pa.types.is_list(kind):
        return pa.list_(for_sql(kind.value_type, spelled))
    return pa.uuid() if kind == pa.binary(16) else kind


def pattern_of_others(spelled: Collection[str], fields: Collection[str]) -> str | None:
    """A pattern for all JSON that has a further field which one of these names may read."""
    others = []
    for name in sorted(name for name in spelled if name not in fields):
        if not re.fullmatch(r"\w{1,100}", name, re.ASCII):
            return "."
        for written in {name.lower(), stem_of(name)}:
            known = next((field for field in fields if field.lower() == written), "")
            others += [
                f"(?i:{known[:at]}){letter.swapcase()}(?i:{known[at + 1 :]})"
                for at, letter in enumerate(known)
                if letter.isalpha()
            ] or [f"(?i:{written})"]
    return rf'"({"|".join(others)})"\s*:|{_ESCAPED_LETTER}' if others else None
