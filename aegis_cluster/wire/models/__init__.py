"""Dataclasses, msgspec structs and Pydantic models as plain JSON.

`kinds` recognises them, and `hints` takes their types apart. `writing` encodes one, `checking`
reads it back before it is sent, and `planning` says which values need no such check. `reading`
makes values of a program's type from JSON. msgspec does the work, Pydantic that of its own models
(`with_pydantic`), and `composed` reads the types that neither can read as a whole. `unions` says
which member a record is.
"""
