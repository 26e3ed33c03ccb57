"""Reads what a function's code does, and which variables it uses, from its instructions."""

from __future__ import annotations

import dis
import inspect
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from types import CodeType
from typing import Any, Final, NamedTuple

_FLAGS: Final = (
    inspect.CO_VARARGS
    | inspect.CO_VARKEYWORDS
    | inspect.CO_GENERATOR
    | inspect.CO_COROUTINE
    | inspect.CO_ASYNC_GENERATOR
)
_PADDING: Final = ("NOP", "NOT_TAKEN", "EXTENDED_ARG")
"""Instructions without an effect. Their number depends on line breaks and docstrings."""
_ATTRIBUTE_LOADS: Final = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")
_GLOBAL_ACCESSES: Final = ("LOAD_GLOBAL", "LOAD_NAME", "STORE_GLOBAL")
_LOCAL_ACCESSES: Final = ("LOAD_FAST", "LOAD_DEREF", "STORE_DEREF")
MUTATORS: Final = frozenset({
    "add", "append", "appendleft", "clear", "discard", "extend", "insert", "move_to_end", "pop",
    "popitem", "popleft", "remove", "setdefault", "subtract", "update",
})  # fmt: skip


class Use(Enum):
    READ = auto()
    ITERATE = auto()
    MUTATE = auto()
    ASSIGN = auto()


class Reference(NamedTuple):
    """A use of a variable, or of a chain of its attributes such as `config.rates`."""

    is_global: bool
    path: tuple[str, ...]
    use: Use


@dataclass(frozen=True, slots=True)
class Summary:
    """The code of a function, with that of the functions nested in it.

    text: equal for code that differs only in comments, docstrings, lines or names of locals.
    attributes: the names of the attributes that the code reads, of whatever object.
    """

    text: str
    references: tuple[Reference, ...]
    attributes: frozenset[str]


class _Instruction(NamedTuple):
    """One operation.

    effect: the change of the stack's depth.
    """

    offset: int
    name: str
    argument: Any
    text: str
    effect: int
    target: int | None = None


@lru_cache(maxsize=4096)
def summary_of(code: CodeType) -> Summary:
    instructions = list(_instructions(code))
    references = list(_references(instructions))
    attributes = {each.argument for each in instructions if each.name in _ATTRIBUTE_LOADS}
    if "super" in code.co_names and code.co_argcount:  # it reads `self` without an instruction
        references.append(Reference(False, code.co_varnames[:1], Use.READ))
    for nested in code.co_consts:
        if isinstance(nested, CodeType):
            inner = summary_of(nested)
            attributes |= inner.attributes
            references += [
                reference
                for reference in inner.references
                if reference.is_global or reference.path[0] in nested.co_freevars
            ]
    text = _text(code, instructions)
    return Summary(text, tuple(dict.fromkeys(references)), frozenset(attributes))


def _instructions(code: CodeType) -> Iterator[_Instruction]:
    for raw in dis.get_instructions(code):
        if raw.opname in _PADDING:
            continue
        if "_FAST" in raw.opname:
            yield from _local_accesses(code, raw)
            continue
        effect = dis.stack_effect(raw.opcode, raw.arg, jump=False)
        name = raw.opname
        text = str(raw.arg)
        target = None
        if raw.opcode in dis.hasconst:
            text = _constant(code.co_consts[raw.arg or 0])
        elif raw.opcode in dis.hasname:
            text = raw.argrepr
        elif raw.opcode in dis.hasjrel:
            text = ""
            target = raw.argval
        elif (name, raw.argrepr) == ("BINARY_OP", "[]"):
            name = "BINARY_SUBSCR"  # the name in stored fingerprints
        yield _Instruction(raw.offset, name, raw.argval, text, effect, target)


def _local_accesses(code: CodeType, raw: dis.Instruction) -> Iterator[_Instruction]:
    """Split an instruction into which Python has joined two accesses on one line."""
    verbs = [word for word in raw.opname.split("_") if word in ("LOAD", "STORE", "DELETE")]
    variables = raw.argval if isinstance(raw.argval, tuple) else (raw.argval,)
    names = (*code.co_varnames, *code.co_cellvars, *code.co_freevars)
    for verb, variable in zip(verbs, variables, strict=True):
        effect = {"LOAD": 1, "STORE": -1, "DELETE": 0}[verb]
        yield _Instruction(raw.offset, f"{verb}_FAST", variable, str(names.index(variable)), effect)


def _constant(value: object) -> str:
    if isinstance(value, CodeType):
        return f"<{summary_of(value).text}>"
    if isinstance(value, tuple):
        return f"({', '.join(map(_constant, value))})"
    if isinstance(value, frozenset):
        return f"{{{', '.join(sorted(map(_constant, value)))}}}"
    return hex(value) if type(value) is int else ascii(value)


def _text(code: CodeType, instructions: Sequence[_Instruction]) -> str:
    offsets = [instruction.offset for instruction in instructions]
    lines = [f"{code.co_argcount} {code.co_kwonlyargcount} {code.co_flags & _FLAGS}"]
    for instruction in instructions:
        target = "" if instruction.target is None else bisect_left(offsets, instruction.target)
        lines.append(f"{instruction.name} {instruction.text}{target}")
    for handler in getattr(dis.Bytecode(code), "exception_entries", ()):
        places = [bisect_left(offsets, at) for at in (handler.start, handler.end, handler.target)]
        if places[0] < places[1]:
            lines.append(f"try {places}")
    return "\n".join(lines)


def _references(instructions: Sequence[_Instruction]) -> Iterator[Reference]:
    for start, first in enumerate(instructions):
        is_global = first.name in _GLOBAL_ACCESSES
        if not is_global and first.name not in _LOCAL_ACCESSES:
            continue
        if first.name.startswith("STORE"):
            yield Reference(is_global, (first.argument,), Use.ASSIGN)
            continue
        end = start + 1
        while instructions[end].name in _ATTRIBUTE_LOADS:
            end += 1
        path = tuple(instruction.argument for instruction in instructions[start:end])
        if attribute := _assigned_attribute(instructions[end : end + 2]):
            yield Reference(is_global, (*path, attribute), Use.ASSIGN)
        elif len(path) > 1 and path[-1] in MUTATORS:
            yield Reference(is_global, path, Use.MUTATE)
        elif path[1:][-1:] in (("items",), ("keys",), ("values",)):
            yield Reference(is_global, path, Use.ITERATE)
        else:
            yield Reference(is_global, path, _use(instructions, end))


def _assigned_attribute(following: Sequence[_Instruction]) -> str | None:
    """Return `name` if the loaded value is the object of `.name = …` or `.name += …`."""
    match [instruction.name for instruction in following]:
        case ["STORE_ATTR", *_]:
            return str(following[0].argument)
        case ["COPY", "LOAD_ATTR"] if following[0].argument == 1:
            return str(following[1].argument)
    return None


def _use(instructions: Sequence[_Instruction], start: int) -> Use:
    """Follow a loaded value, and then its items, to the instruction that takes it off the stack."""
    if instructions[start].name == "GET_ITER":
        return Use.ITERATE
    depth = 1
    for at in range(start, len(instructions)):
        name = instructions[at].name
        if name in ("STORE_SUBSCR", "DELETE_SUBSCR"):
            is_augmented = instructions[at - 1].name == "SWAP"
            return Use.MUTATE if depth == 2 + is_augmented else Use.READ
        if depth == 1 and name in _ATTRIBUTE_LOADS:
            return Use.MUTATE if instructions[at].argument in MUTATORS else Use.READ
        depth += instructions[at].effect
        if depth < 1 or (depth == 1 and name != "BINARY_SUBSCR"):
            break
    return Use.READ
