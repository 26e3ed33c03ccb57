"""Dataclasses, msgspec structs and Pydantic models as plain JSON.

`kinds` recognises them, `writing` encodes one, and `reading` makes values of a program's type from
JSON. msgspec does the work, Pydantic that of its own models (`with_pydantic`), and `composed` reads
the types that neither can read as a whole.
"""
