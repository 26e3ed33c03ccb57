"""Calls of release 0.1.0 that only the package itself uses: they work, and `help` omits them."""

from __future__ import annotations

from abc import ABCMeta
from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Any, ClassVar


class _LegacyAttribute:
    """A descriptor for one legacy name. A `__getattr__` instead would slow down every attribute of
    its class.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: LegacyMethods | None, owner: type[LegacyMethods]) -> Any:
        if instance is None or self._name not in owner._EARLIER:  # noqa: SLF001
            raise AttributeError(f"{owner.__name__!r} object has no attribute {self._name!r}")
        return attrgetter(owner._EARLIER[self._name])(instance)  # noqa: SLF001


def _listed(names: Iterable[str], kind: type) -> list[str]:
    """The names of a class or of its object, without the earlier ones."""
    defined = {name for base in kind.__mro__ if base is not LegacyMethods for name in vars(base)}
    earlier = {
        name for name, value in vars(LegacyMethods).items() if isinstance(value, _LegacyAttribute)
    }
    return [name for name in names if name in defined or name not in earlier]


class _Unlisted(ABCMeta):
    def __dir__(cls) -> list[str]:
        return _listed(super().__dir__(), cls)


class LegacyMethods(metaclass=_Unlisted):
    """Gives an object its attributes of release 0.1.0 under their names of that time."""

    _EARLIER: ClassVar[Mapping[str, str]]
    """The attribute that each of these names stands for."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        for name in cls._EARLIER:
            setattr(LegacyMethods, name, _LegacyAttribute(name))

    def __dir__(self) -> list[str]:
        return _listed(super().__dir__(), type(self))
