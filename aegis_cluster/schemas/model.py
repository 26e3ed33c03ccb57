"""Schemas and their versions, and the errors that clients of a schema registry know."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

AVRO: Final = "AVRO"
JSON: Final = "JSON"
PROTOBUF: Final = "PROTOBUF"
KINDS: Final = (JSON, PROTOBUF, AVRO)
MODES: Final = ("READWRITE", "READONLY", "READONLY_OVERRIDE", "IMPORT")
ID_MAX: Final = 2**31 - 1
"""Messages carry ids as signed integers of four bytes."""


def context_of(subject: str) -> str:
    """The start of a subject such as `:.shop:orders-value`; empty in the default context."""
    return subject[: subject.find(":", 2) + 1] if subject.startswith(":.") else ""


class Level(NamedTuple):
    """A compatibility level.

    is_transitive: compare with all versions, not only the latest.
    """

    is_backward: bool
    is_forward: bool
    is_transitive: bool


LEVELS: Final = {
    "NONE": Level(False, False, False),
    "BACKWARD": Level(True, False, False),
    "BACKWARD_TRANSITIVE": Level(True, False, True),
    "FORWARD": Level(False, True, False),
    "FORWARD_TRANSITIVE": Level(False, True, True),
    "FULL": Level(True, True, False),
    "FULL_TRANSITIVE": Level(True, True, True),
}


class RegistryError(Exception):
    """A refusal, with the error code of Confluent's registry. Its first three digits are the HTTP
    status."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code

    @property
    def status(self) -> int:
        return int(str(self.code)[:3])


class InvalidSchema(RegistryError):
    """The text is not a valid schema."""

    def __init__(self, message: str) -> None:
        super().__init__(42201, message)


class InUse(RegistryError):
    """A version cannot be deleted, because those in `users` refer to it."""

    def __init__(self, version: Version, users: list[Version], *, permanent: bool) -> None:
        self._version = version
        self._users = users
        self._permanent = permanent
        super().__init__(42206, self.naming(lambda _: True))

    def naming(self, sees: Callable[[str], bool]) -> str:
        """The message, with only those subjects that the reader sees."""
        names = [
            f"{user.subject} version {user.number}" for user in self._users if sees(user.subject)
        ]
        return (
            f"Version {self._version.number} of {self._version.subject!r} is used by"
            f" {', '.join(names[:5]) or 'schemas of other subjects'}. Delete these"
            f" first{', for good' * self._permanent}."
        )


@dataclass(frozen=True, slots=True)
class Reference:
    """A schema that another one uses.

    name: how it is called there: a type, a URL or a file.
    """

    name: str
    subject: str
    version: int


@dataclass(frozen=True, slots=True)
class Schema:
    """A schema; two equal ones have the same id.

    metadata, rules: JSON that clients attach to a schema, as canonical text; empty if there is
        none. The registry only keeps it.
    """

    text: str
    kind: str = AVRO
    references: tuple[Reference, ...] = ()
    metadata: str = ""
    rules: str = ""


@dataclass(frozen=True, slots=True)
class Version:
    """A version of a subject.

    is_deleted: hidden, but still readable by its id.
    """

    subject: str
    number: int
    id: int
    schema: Schema
    is_deleted: bool = False

    @property
    def context(self) -> str:
        return context_of(self.subject)
