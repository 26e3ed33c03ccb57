"""The formats of schemas, and the answers to `jobs` about their texts."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.schemas.avro.schema import AvroSchema
from aegis_cluster.schemas.comparison import REASON_CHARS_MAX
from aegis_cluster.schemas.jobs import Answer
from aegis_cluster.schemas.json.schema import JsonSchema
from aegis_cluster.schemas.model import AVRO, JSON, KINDS, PROTOBUF, InvalidSchema
from aegis_cluster.schemas.protobuf.schema import ProtobufSchema

if TYPE_CHECKING:
    from aegis_cluster.schemas.jobs import SchemaJob, SchemaSource


class Parsed(Protocol):
    """A parsed schema."""

    @property
    def text(self) -> str:
        """The text to store."""

    def faults(self) -> list[str]:
        """The rules of its format that it breaks. That only keeps out a new schema, because other
        registries and earlier releases have accepted such ones."""

    def normal(self) -> str:
        """A text that is equal for schemas with the same meaning."""

    def problems_reading(self, written: Any, /) -> list[str]:
        """The reasons why this schema may not read what another one of the same format has written;
        none if it certainly can."""


FORMATS: Final[Mapping[str, Callable[[str, Mapping[str, str]], Parsed]]] = {
    JSON: JsonSchema,
    PROTOBUF: ProtobufSchema,
    AVRO: AvroSchema,
}


def answer(job: SchemaJob) -> Answer:
    try:
        return Answer(tuple(_texts(job)))
    except InvalidSchema as error:
        return Answer(failure=str(error)[:REASON_CHARS_MAX])
    except RecursionError:
        return Answer(failure="The schema is nested too deep.")


def _texts(job: SchemaJob) -> list[str]:
    schema = _parsed(job.sources[0])
    match job.about:
        case "faults":
            return [fault[:REASON_CHARS_MAX] for fault in schema.faults()[:1]]
        case "normal":
            return [schema.normal()]
        case "serialized" if isinstance(schema, ProtobufSchema):
            return [schema.serialized()]
        case "problems":
            return schema.problems_reading(_parsed(job.sources[1]))
    return [schema.text]


@lru_cache(maxsize=4)
def _parsed(source: SchemaSource) -> Parsed:
    if source.kind not in FORMATS:
        raise InvalidSchema(f"The schema type {source.kind!r} is not {', '.join(KINDS)}.")
    return FORMATS[source.kind](source.text, dict(source.references))
