"""Tells Griffe what is public, and how our docstrings describe arguments."""

from __future__ import annotations

import importlib
import re
from typing import TYPE_CHECKING, Any, Final

import griffe

if TYPE_CHECKING:
    from collections.abc import Collection

INTERNAL: Final = re.compile(r"It\s+is\s+for\s+this\s+package")
"""Says in a member's own docstring that applications do not use it."""
OPAQUE: Final = re.compile(r"Its\s+methods(?:,\s+apart\s+from\s+`(\w+)`,)?\s+are\s+for\s+this")
"""Says the same of a class that applications only create and pass on."""
WRAPPED: Final = re.compile(r"[a-z_]+\(.*?\b([A-Z]\w+\.[a-z_]+)\)")
"""A method that is made from another one, such as `blocking(Producer.flush)`."""


class Conventions(griffe.Extension):
    def on_module_members(self, *, mod: griffe.Module, **_: Any) -> None:
        if "lazy_imports" in mod.imports and mod.is_init_module:  # its `__all__` is computed
            mod.exports = list(getattr(importlib.import_module(mod.path), "__all__", ()))

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        if OPAQUE.search(_text_of(cls)):
            cls.bases = []  # what they inherit is internal too
        own = {name: one for name, one in cls.members.items() if not one.is_alias}
        for name, member in own.items():
            if _is_internal(cls, member):
                cls.del_member(name)
            elif wrapped := WRAPPED.fullmatch(str(getattr(member, "value", ""))):
                member.docstring = griffe.Docstring(f"See `{wrapped[1]}`.", parent=member)
                member.value, member.labels = None, set()
            elif cls.name == "Channel" and not member.runtime:  # only its overloads are seen
                member.docstring = griffe.Docstring(f"See `StreamingEngine.{name}`.", parent=member)
        arguments = getattr(own.get("__init__"), "parameters", ())
        _rewrite(cls, [*own, *(one.name for one in arguments)])
        if cls.docstring and re.search("NamedTuple|Enum", " ".join(map(str, cls.bases))):
            fields = ", ".join(f"`{name}`" for name, one in own.items() if one.is_attribute)
            cls.docstring.value += f"\n\nMembers: {fields}."

    def on_function_instance(self, *, func: griffe.Function, **_: Any) -> None:
        _rewrite(func, [one.name for one in func.parameters])


def _is_internal(cls: griffe.Class, member: griffe.Object) -> bool:
    opaque = OPAQUE.search(_text_of(cls))
    if opaque and (member.is_function or "property" in member.labels):
        return member.name not in {"__init__", opaque[1]}
    return bool(INTERNAL.search(_text_of(member)))


def _text_of(owner: griffe.Object) -> str:
    return owner.docstring.value if owner.docstring else ""


def _rewrite(owner: griffe.Object, names: Collection[str]) -> None:
    """Make a list item of each "name: text", and a paragraph of "Raises …"."""
    if owner.docstring is None:
        return

    def item(found: re.Match[str]) -> str:
        named = found[1].split(", ")
        return f"\n\n- `{'`, `'.join(named)}`: " if set(named) <= set(names) else found[0]

    text = re.sub(r"(?:^|(?<=\.) )(\w+(?:, \w+)*):\s", item, owner.docstring.value, flags=re.M)
    owner.docstring.value = re.sub(r"(?<=\.)\s+Raises\b", "\n\n**Raises**", text)
