"""Finds out from its bytecode what a function of the application does with a value.

The rule it protects: it answers only where it is sure. Any instruction that it does not know, as
that of a later Python, means that the function may do anything.
"""

from __future__ import annotations

import dis
from collections.abc import Callable, Sequence
from types import CodeType, FunctionType
from typing import Any, Final

_SEE_LOCALS: Final = frozenset(
    {"locals", "vars", "eval", "exec", "breakpoint", "set_trace", "f_locals"}
)
_PURE_BUILTINS: Final = frozenset({"abs", "float", "int", "len", "max", "min", "round"})
_PURE_PREFIXES: Final = (
    "BINARY_", "BUILD_", "COMPARE_OP", "CONTAINS_OP", "COPY", "IS_OP", "JUMP_", "LOAD_", "NOP",
    "NOT_TAKEN", "POP_", "PUSH_NULL", "RESUME", "RETURN_VALUE", "STORE_FAST",
    "SWAP", "TO_BOOL", "UNARY_",
)  # fmt: skip
_CONSTANTS: Final = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")


def keys_looked_up(function: Callable[..., Any], position: int = 0) -> frozenset[str] | None:
    """Return the keys if the function uses this argument only as `value["key"]` and
    `value.get("key")`. None: it may see the whole value."""
    if type(function) is not FunctionType or function.__code__.co_argcount <= position:
        return None
    code = function.__code__
    argument = code.co_varnames[position]
    if argument in code.co_cellvars or not _SEE_LOCALS.isdisjoint(code.co_names):
        return None
    steps = _instructions(code)
    keys = set()
    for at, step in enumerate(steps):
        # One instruction may name two variables.
        names = step.argval if type(step.argval) is tuple else (step.argval,)
        if "_FAST" in step.opname and argument in names:
            is_loaded = step.opname.startswith("LOAD_FAST") and argument not in names[:-1]
            key = _key_after(steps[at + 1 : at + 5]) if is_loaded else None
            if key is None:
                return None
            keys.add(key)
    return frozenset(keys)


def _key_after(steps: Sequence[dis.Instruction]) -> str | None:
    """Return the key that these instructions look up in the value that was just loaded."""
    match steps:
        case [key, look, *_] if _is_text(key) and _is_subscript(look):
            return str(key.argval)
        case [get, key, *rest] if _is_get(get) and _is_text(key) and rest:
            has_default = rest[0].opname in _CONSTANTS
            call = rest[-1] if has_default else rest[0]
            if call.opname == "CALL" and call.arg == 1 + has_default:
                return str(key.argval)
    return None


def _is_text(step: dis.Instruction) -> bool:
    return step.opname == "LOAD_CONST" and type(step.argval) is str


def _is_subscript(step: dis.Instruction) -> bool:
    return (step.opname, step.argrepr) == ("BINARY_OP", "[]")


def _is_get(step: dis.Instruction) -> bool:
    return step.opname == "LOAD_ATTR" and step.argval == "get"


def is_pure(function: Callable[..., Any]) -> bool:
    """Whether a function only reads and computes, so that nobody can notice how often it is
    called."""
    if type(function) is not FunctionType or function.__defaults__ or function.__kwdefaults__:
        return False
    code = function.__code__
    operations = {step.opname for step in _instructions(code)}
    if not all(name == "CALL" or name.startswith(_PURE_PREFIXES) for name in operations):
        return False
    if "CALL" not in operations:
        return True
    callable_names = (_PURE_BUILTINS | {"get"}) - function.__globals__.keys()
    return not code.co_freevars and callable_names.issuperset(code.co_names)


def _instructions(code: CodeType) -> list[dis.Instruction]:
    return [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
