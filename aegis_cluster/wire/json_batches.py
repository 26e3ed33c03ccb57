"""Reads many JSON texts in one pass, whole or only some fields of each.

The rule it protects: it never rejects a text. Unless reading each one whole would certainly succeed
with the same values, it gives up, and the caller reads them one by one.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from operator import attrgetter
from typing import Any, ClassVar, TypedDict

import msgspec

from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.exact_json import READ_STORED, keeps_digits


class Fields(msgspec.Struct, gc=False):
    """Some fields of an object. It is made in two thirds of the time of a dict."""

    getters: ClassVar[dict[str, Callable[[Any], Any]]]

    def __getitem__(self, name: str) -> Any:
        return self.getters[name](self)


class DictKeys(frozenset[str]):
    """Fields that the application's functions look up, so that objects have to come as dicts."""

    __slots__ = ()


def joined_fields(needs: Iterable[frozenset[str] | None]) -> frozenset[str] | None:
    """Return the fields of several readers. None stands for all."""
    given = list(needs)
    named = [fields for fields in given if fields is not None]
    if len(named) < len(given):
        return None
    names = frozenset[str]().union(*named)
    return DictKeys(names) if DictKeys in map(type, named) else names


def read_all(texts: Sequence[bytes], fields: frozenset[str] | None = None) -> list[Any] | None:
    """Return the values, or None.

    fields: if all values have these, they may come without the others.
    """
    if not codec.are_shallow(texts):
        return None
    values = None
    # What msgspec skips, it checks neither for UTF-8 nor for numbers that Python would refuse.
    is_short = fields is not None and max(map(len, texts)) <= sys.get_int_max_str_digits()
    with suppress(ValueError, RecursionError):
        if is_short and not keeps_digits() and _are_text(texts):
            values = list(map(_reader_of(fields), texts))
    with suppress(ValueError, RecursionError):
        values = values or list(map(READ_STORED.get(), texts))
    return values or None


def _are_text(texts: Sequence[bytes]) -> bool:
    """Check the encoding of texts. Raises `ValueError` unless all are UTF-8."""
    joined = b"\0".join(texts)
    return joined.isascii() or bool(joined.decode())


@lru_cache(256, typed=True)
def _reader_of(fields: frozenset[str]) -> Callable[[bytes], Any]:
    if isinstance(fields, DictKeys):
        typed_dict: Any = TypedDict
        return msgspec.json.Decoder(typed_dict("Some", dict.fromkeys(fields, Any))).decode
    names = {f"field_{number}": name for number, name in enumerate(sorted(fields))}
    attributes = {"getters": {name: attrgetter(attribute) for attribute, name in names.items()}}
    kind = msgspec.defstruct(
        "Some", list(names), bases=(Fields,), rename=names, namespace=attributes
    )
    return msgspec.json.Decoder(kind).decode
