"""Requests to parse or compare schemas, and their answers, as plain data for worker processes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from aegis_cluster.schemas.model import InvalidSchema

if TYPE_CHECKING:
    from aegis_cluster.schemas.model import Schema
    from aegis_cluster.schemas.registry import Registry

REFERENCES_MAX: Final = 1_000
REFERENCED_CHARS_MAX: Final = 16 * 1024 * 1024


class SchemaSource(NamedTuple):
    """A schema with the texts of all that it needs, by name, those first that others need."""

    kind: str
    text: str
    references: tuple[tuple[str, str], ...]


class SchemaJob(NamedTuple):
    """One unit of work. The texts of its answer are, by `about`:

    text, normal, serialized: that form of the schema.
    faults: why it is no good as a new one.
    problems: why the first schema cannot read what the second one has written.
    """

    about: Literal["text", "normal", "serialized", "faults", "problems"]
    sources: tuple[SchemaSource, ...]


class Answer(NamedTuple):
    """The result of a job.

    failure: why there are no texts.
    is_final: another attempt would have the same result.
    """

    texts: tuple[str, ...] = ()
    failure: str = ""
    is_final: bool = True

    def result(self) -> tuple[str, ...]:
        """Return the texts. Raises `InvalidSchema`."""
        if self.failure:
            raise InvalidSchema(self.failure)
        return self.texts


type RunSchemaJobs = Callable[[Sequence[SchemaJob]], list[Answer]]


def source_of(schema: Schema, registry: Registry) -> SchemaSource:
    """Return a schema with its references. Raises `InvalidSchema` if a reference leads to no
    version."""
    texts: dict[str, str] = {}
    ahead = [(wanted, False) for wanted in reversed(schema.references)]
    while ahead:
        wanted, is_ready = ahead.pop()
        version = registry.version(wanted.subject, wanted.version)
        if version is None:
            raise InvalidSchema(
                f"The reference {wanted.name!r} needs version {wanted.version or 'latest'} of the"
                f" subject {wanted.subject!r}, which does not exist."
            )
        if is_ready:
            texts.setdefault(wanted.name, version.schema.text)
        elif wanted.name not in texts:
            ahead.append((wanted, True))
            ahead += [(other, False) for other in reversed(version.schema.references)]
        if len(texts) > REFERENCES_MAX or len(ahead) > REFERENCES_MAX:
            raise InvalidSchema(f"The schema needs more than {REFERENCES_MAX} others.")
    if sum(map(len, texts.values())) > REFERENCED_CHARS_MAX:
        raise InvalidSchema(
            f"The schema needs more than {REFERENCED_CHARS_MAX >> 20} MB of others."
        )
    return SchemaSource(schema.kind, schema.text, tuple(texts.items()))
