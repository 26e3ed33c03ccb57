"""Options with checked values, for files, the environment and programs.

An option is a field of a frozen dataclass with an `OptionKind`: a description of the allowed
values, and the function that checks one. So files and programs have the same limits, and every
error names the option, its value and the allowed values.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, field, fields
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics import arguments
from aegis_cluster.basics.quantities import (
    SECONDS_ALLOWED,
    SIZE_ALLOWED,
    duration_ms,
    duration_text,
    number_from_text,
    parse_size,
)
from aegis_cluster.errors import ConfigError, Misuse

if TYPE_CHECKING:
    from enum import Enum


UNLIMITED: Final = "unlimited"


@dataclass(frozen=True, slots=True)
class OptionKind:
    """The allowed values of an option, and how to parse them."""

    allowed: str
    parse: Callable[[Any], Any]
    """Converts a written value to the one that the program uses. Raises ValueError or TypeError."""
    from_text: Callable[[str], Any] = str
    """Converts the text of an environment variable to the value that a file would contain."""
    is_kept: bool = False
    """Whether an `Options` object stores the parsed value instead of the written one."""


def setting(kind: OptionKind, *, default: Any = MISSING, key: str | None = None) -> Any:
    """A field for an option.

    key: its name in files, if that differs from the field's name.
    """
    return field(default=default, metadata={"kind": kind, "key": key})


def option(kind: OptionKind, default: Any = None) -> Any:
    """A field of an `Options` class."""
    return setting(kind, default=default)


class Options:
    """Base class of the options that programs pass to calls. None means the configured default."""

    __slots__ = ()

    def __post_init__(self) -> None:
        """Check the options. Raises `ConfigError` for the first option that is not allowed."""
        for item in fields(self):  # type: ignore[arg-type]  # subclasses are dataclasses
            plain = plain_value(self, item.name)
            if item.metadata["kind"].is_kept and plain is not None:
                object.__setattr__(self, item.name, plain)


def plain_value(options: Options, name: str, default: Any = None) -> Any:
    """The parsed value of an option, in bytes, milliseconds, …; `default` for None."""
    value = getattr(options, name)
    if value is None:
        return default
    kind: OptionKind = type(options).__dataclass_fields__[name].metadata["kind"]  # type: ignore[attr-defined]
    try:
        return kind.parse(value)
    except (TypeError, ValueError) as error:
        raise invalid_option(name, value, kind.allowed) from error


def invalid_option(name: str, value: object, allowed: str) -> ConfigError:
    return ConfigError(f"{name} = {value!r:.300}; allowed: {allowed}.", key=name, value=value)


_USUAL_NAMES: Final = {"retries": "max_deliveries", "max_retries": "max_deliveries"}
"""What other products call an option."""


def check_names(options: Mapping[str, Any], known: list[str]) -> None:
    """Raise `Misuse` for a keyword that is not known."""
    for name in options:
        if name not in known:
            import difflib

            close = difflib.get_close_matches(_USUAL_NAMES.get(name, name), known, n=1)
            guess = f"; did you mean {close[0]}?" if close else "."
            raise Misuse(
                f"{name} is not an option here{guess} Possible: {', '.join(known)}.", key=name
            )


def parse_options[T](kind: type[T], config: T | None, options: Mapping[str, Any]) -> T:
    """The options of a call, from an object or from keywords. Raises `Misuse` if both are given or
    a keyword is unknown, and `ConfigError` for a value that is not allowed."""
    if config is None:
        check_names(options, [item.name for item in fields(kind)])  # type: ignore[arg-type]  # a dataclass
        return kind(**options)
    arguments.instance(config, kind, "config", f"give a {kind.__name__}(…)")
    if options:
        raise Misuse(f"Give a {kind.__name__} or keywords, not both.")
    return config


# Kinds


def _within(parse: Callable[[Any], int], low: int, high: int) -> Callable[[Any], int]:
    def bounded(value: object) -> int:
        number = parse(value)
        if not low <= number <= high:
            raise ValueError(value)
        return number

    return bounded


def _whole(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(value)
    return value


def _int_from_text(text: str) -> object:
    return int(text) if re.fullmatch(r"-?\d{1,18}", text) else text


def integer(low: int, high: int) -> OptionKind:
    """A whole number from `low` to `high`, both included."""
    return OptionKind(
        f"a whole number from {low} to {high}", _within(_whole, low, high), _int_from_text
    )


def size(low: int, high: int) -> OptionKind:
    """Bytes from `low` to `high`, both included."""
    bounds = f"{SIZE_ALLOWED}, from {low} to {high} bytes"
    return OptionKind(bounds, _within(parse_size, low, high))


def duration(low_ms: int, high_ms: int) -> OptionKind:
    """Milliseconds from `low_ms` to `high_ms`, both included."""
    bounds = f"{SECONDS_ALLOWED}, from {duration_text(low_ms)} to {duration_text(high_ms)}"
    return OptionKind(bounds, _within(duration_ms, low_ms, high_ms), number_from_text)


def or_unlimited(kind: OptionKind) -> OptionKind:
    """Allow "unlimited", too, which becomes None."""
    return OptionKind(
        f'{kind.allowed}, or "{UNLIMITED}"',
        lambda value: None if value == UNLIMITED else kind.parse(value),
        kind.from_text,
    )


def one_of(*choices: str) -> OptionKind:
    """One of a few words."""

    def choice(value: object) -> str:
        if value not in choices:
            raise ValueError(value)
        return str(value)

    return OptionKind(" or ".join(f'"{word}"' for word in choices), choice)


def member(kind: type[Enum]) -> OptionKind:
    """A member of an enumeration, or its value as text."""
    words = " or ".join(f'"{choice.value}"' for choice in kind)
    return OptionKind(f"{words}, or {kind.__name__}.…", kind, is_kept=True)


def text(chars_max: int) -> OptionKind:
    """Text of 1 to `chars_max` characters."""

    def parse(value: object) -> str:
        if isinstance(value, str) and 1 <= len(value) <= chars_max and arguments.is_unicode(value):
            return value
        raise ValueError(value)

    return OptionKind(f"text of 1 to {chars_max} characters, without half a surrogate pair", parse)


def _boolean(value: object) -> bool:
    if not isinstance(value, bool):
        raise TypeError(value)
    return value


def _boolean_from_text(text: str) -> object:
    if text.lower() in ("true", "yes", "on", "1"):
        return True
    return False if text.lower() in ("false", "no", "off", "0") else text


def list_from_text(text: str) -> object:
    """Read a list that has commas between its items."""
    return [item.strip() for item in text.split(",")]


def non_blank_text(value: object) -> str:
    """Return `value` if it is text that is not blank. Raises ValueError."""
    if not isinstance(value, str) or not value.strip() or not arguments.is_unicode(value):
        raise ValueError(value)
    return value


BOOLEAN: Final = OptionKind("true or false", _boolean, _boolean_from_text)
TEXT: Final = OptionKind("text, in quotes", non_blank_text)
ANY_SIZE: Final = OptionKind(SIZE_ALLOWED, parse_size)
ANY_DURATION: Final = OptionKind(SECONDS_ALLOWED, duration_ms, number_from_text)
