"""JSON Schemas: their text, their validity, and in which drafts they are compared.

A schema without a known `$schema` is draft 7 for some readers and draft 2020-12 for others, so it
has to be compatible in both.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from itertools import product
from typing import Any, Final

from jsonschema.exceptions import SchemaError

from aegis_cluster.basics.text.json_text import read_json, write_json
from aegis_cluster.schemas.comparison import first_distinct
from aegis_cluster.schemas.json.comparison import problems_reading
from aegis_cluster.schemas.json.nodes import VALIDATORS, Linker, draft_of
from aegis_cluster.schemas.model import InvalidSchema
from aegis_cluster.wire.models.changes import narrowings

USUAL_DRAFTS: Final = (7, 2020)
CHECKED_CHARS_MAX: Final = 200_000
"""A meta-schema takes seconds for longer ones. They are only checked as far as they are linked."""


class JsonSchema:
    """A parsed schema.

    references: the texts of the schemas that this one refers to, by the address that it uses.

    Raises `InvalidSchema`.
    """

    def __init__(self, text: str, references: Mapping[str, str]) -> None:
        self._value = _parsed(text)
        self._others = {name: _parsed(other) for name, other in references.items()}
        self._draft = draft_of(self._value)
        self.text = write_json(self._value)

    @cached_property
    def _readings(self) -> dict[int, Linker]:
        """The schema in each draft in which it makes sense, or in all if it makes none."""
        drafts = [self._draft] if self._draft else USUAL_DRAFTS
        linked = {draft: Linker(self._value, self._others, draft) for draft in drafts}
        return {draft: reading for draft, reading in linked.items() if not reading.faults} or linked

    def faults(self) -> list[str]:
        faults = next(iter(self._readings.values())).faults
        if faults or len(self.text) > CHECKED_CHARS_MAX:
            return faults
        for draft in [self._draft] if self._draft else [*USUAL_DRAFTS, 4]:
            try:
                VALIDATORS[draft].check_schema(self._value, format_checker=None)
                return []
            except SchemaError as error:
                faults = [*faults, f"{error.json_path[:200]}: {error.message[:500]}."]
        return faults

    def normal(self) -> str:
        """The text with the keys of objects in order."""
        return write_json(self._value, is_sorted=True)

    def problems_reading(self, written: JsonSchema) -> list[str]:
        """The reasons why this schema may refuse documents of another one; none if it never
        does."""
        mine = self._readings
        theirs = written._readings
        drafts = [(draft, draft) for draft in mine if draft in theirs]
        if self._draft or written._draft or not drafts:
            drafts = list(product(mine, theirs))
        for reader, writer in drafts:
            if problems := problems_reading(mine[reader].root, theirs[writer].root):
                return first_distinct(problems)
        # A schema made from a Python class may refuse or misread documents valid by it.
        return first_distinct(narrowings(self._value, written._value))


def _parsed(text: str) -> Any:
    try:
        value = read_json(text)
    except ValueError as error:
        raise InvalidSchema(f"The schema is not JSON: {error}") from None
    if not isinstance(value, dict | bool):
        raise InvalidSchema("This is not a JSON Schema. Give an object, true or false.")
    return value
