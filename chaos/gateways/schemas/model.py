"""What the registry has to answer about one subject, worked out without any of its code.

Schemas are Avro records whose fields are numbers. So one can read the data of another if that has
each of its fields without a default.
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

LEVELS: Final = (
    "NONE",
    *(way + how for way in ("BACKWARD", "FORWARD", "FULL") for how in ("", "_TRANSITIVE")),
)
INCOMPATIBLE: Final = 409
READ_ONLY: Final = 42205
REFERRED_TO: Final = 42206


class Refused(Exception):
    """The registry has to refuse a request, with this code."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class Shape(NamedTuple):
    """A schema. Each letter is a field. remark: makes it another schema with the same fields."""

    required: str
    optional: str = ""
    remark: str = ""

    @property
    def text(self) -> str:
        fields = [{"name": name, "type": "int"} for name in self.required]
        more = [{"name": name, "type": "int", "default": 0} for name in self.optional]
        record = {"type": "record", "name": "R", "doc": self.remark, "fields": [*fields, *more]}
        return json.dumps(record, separators=(",", ":"))

    def reads(self, written: Shape) -> bool:
        return set(self.required) <= set(written.required + written.optional)


class Version(NamedTuple):
    number: int
    shape: Shape
    is_deleted: bool = False


class Subject(NamedTuple):
    """A subject. Each change returns the next state and the answer, or raises `Refused`.

    level, mode: its own settings. referred: the version that another subject uses; 0 for none.
    """

    versions: tuple[Version, ...] = ()
    level: str | None = None
    mode: str | None = None
    referred: int = 0

    @property
    def alive(self) -> list[Version]:
        return [version for version in self.versions if not version.is_deleted]

    def accepts(self, shape: Shape) -> bool:
        level = self.level or "BACKWARD"
        earlier = self.alive if level.endswith("TRANSITIVE") else self.alive[-1:]
        backward, forward = (level.startswith((way, "FULL")) for way in ("BACKWARD", "FORWARD"))
        return all(
            (not backward or shape.reads(version.shape))
            and (not forward or version.shape.reads(shape))
            for version in earlier
        )

    def register(self, shape: Shape) -> tuple[Subject, int]:
        for version in self.alive:
            if version.shape == shape:
                return self, version.number
        self._check_writable()
        if not self.accepts(shape):
            raise Refused(INCOMPATIBLE)
        number = max((version.number for version in self.versions), default=0) + 1
        return self._replace(versions=(*self.versions, Version(number, shape))), number

    def delete_version(self, number: int, *, permanent: bool) -> tuple[Subject, int]:
        chosen = [version for version in self.versions if version.number == number]
        if not chosen:
            raise Refused(40402 if self.versions else 40401)
        if permanent != chosen[0].is_deleted:
            raise Refused(40407 if permanent else 40406)
        return self._without(chosen, permanent=permanent), number

    def delete(self, *, permanent: bool) -> tuple[Subject, list[int]]:
        if not self.versions:
            raise Refused(40401)
        if permanent == bool(self.alive):
            raise Refused(40405 if permanent else 40404)
        chosen = list(self.versions) if permanent else self.alive
        after = self._without(chosen, permanent=permanent)
        return Subject() if permanent else after, [version.number for version in chosen]

    def _without(self, chosen: list[Version], *, permanent: bool) -> Subject:
        self._check_writable()
        if any(version.number == self.referred for version in chosen):
            raise Refused(REFERRED_TO)
        kept = (
            version._replace(is_deleted=True) if version in chosen else version
            for version in self.versions
            if not (permanent and version in chosen)
        )
        return self._replace(versions=tuple(kept))

    def _check_writable(self) -> None:
        if self.mode == "READONLY":
            raise Refused(READ_ONLY)
