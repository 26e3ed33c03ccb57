"""The stored form of a `CDCConfig`, and the differences between two of them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.basics.fingerprints.upgrades import is_from_other_python, renewed
from aegis_cluster.basics.fingerprints.walker import FingerprintScope, fingerprint
from aegis_cluster.cdc.events import Operation
from aegis_cluster.client.plans import changed_settings, short_id
from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    from aegis_cluster.cdc.selection import CDCConfig
    from aegis_cluster.client.plans import Definition

_OPERATIONS: Final = tuple(sorted(operation.name.lower() for operation in Operation))


class Selection(msgspec.Struct, frozen=True):
    """Which changes and columns a `CDCConfig` lets through. Functions are given by fingerprints."""

    operations: tuple[str, ...] = _OPERATIONS
    include_old_values: bool = True
    columns: tuple[str, ...] | None = None
    masks: dict[str, str] = {}
    mask_functions: dict[str, str] = {}
    where: str | None = None
    snapshot: bool = True
    revision: int = 0
    reveal: tuple[str, ...] = ()

    @classmethod
    def of(cls, config: CDCConfig) -> Selection:
        masks = sorted(config.masks.items())
        operations = map(Operation, config.operations or Operation)
        return cls(
            tuple(sorted(operation.name.lower() for operation in operations)),
            bool(config.include_old_values),
            None if config.columns is None else tuple(sorted({*config.columns})),
            {name: mask for name, mask in masks if isinstance(mask, str)},
            {name: _fingerprint(mask) for name, mask in masks if not isinstance(mask, str)},
            None if config.where is None else _fingerprint(config.where),
            bool(config.snapshot),
            config.revision,
            tuple(sorted({*config.reveal})),
        )

    def renewed(self, config: CDCConfig) -> Selection:
        """Return it with the present fingerprints where release 0.7 has seen the same functions."""
        scope = FingerprintScope.APPLICATION
        functions = {
            name: renewed(stored, config.masks.get(name), scope)
            for name, stored in self.mask_functions.items()
        }
        where = self.where and renewed(self.where, config.where, scope)
        return msgspec.structs.replace(self, mask_functions=functions, where=where)

    @property
    def version(self) -> str:
        return short_id(as_json(self))

    def edit_since(self, old: Selection) -> str:
        return short_id(old.version, self.version)

    @property
    def has_snapshots(self) -> bool:
        return self.snapshot and "insert" in self.operations

    @property
    def has_deletions(self) -> bool:
        return {"delete", "truncate"} <= {*self.operations}

    def changes_since(self, old: Selection) -> tuple[str, ...]:
        """Describe the differences, also those of functions."""
        edited = {
            f"the mask of {name}": old.mask_functions[name] for name in self.edited_masks(old)
        }
        if old.where and self.has_edited_where(old):
            edited["where"] = old.where
        functions = (
            f"the function of {name} may have changed, because 0.7 ran it under another Python"
            if is_from_other_python(stored)
            else f"the function of {name} has changed"
            for name, stored in edited.items()
        )
        return (*changed_settings(old._shown(), self._shown()), *functions)

    def changed_masks(self, old: Selection) -> list[str]:
        """Return the columns whose masks were added, removed or replaced by another text."""
        names = {*self.masks, *self.mask_functions, *old.masks, *old.mask_functions}
        return sorted(name for name in names if self._mask(name) != old._mask(name))

    def edited_masks(self, old: Selection) -> list[str]:
        functions = self.mask_functions.items()
        return [name for name, now in functions if _is_edited(old.mask_functions.get(name), now)]

    def incomparable_masks(self, old: Selection) -> list[str]:
        """Return the columns of `edited_masks` whose stored fingerprints cannot show an edit."""
        edited = self.edited_masks(old)
        return [name for name in edited if is_from_other_python(old.mask_functions[name])]

    def has_edited_where(self, old: Selection) -> bool:
        return _is_edited(old.where, self.where)

    @property
    def masked(self) -> list[str]:
        return [*self.masks, *self.mask_functions]

    @property
    def hides(self) -> bool:
        return bool(self.masked or self.columns)

    def is_masked(self, column: str) -> bool:
        return column in self.masks or column in self.mask_functions

    def _mask(self, column: str) -> str | bool:
        return self.masks.get(column, column in self.mask_functions)

    def _shown(self) -> dict[str, Any]:
        masks = self.masks | dict.fromkeys(self.mask_functions, "a function")
        return {
            "operations": self.operations,
            "include_old_values": self.include_old_values,
            "columns": self.columns,
            **{f"the mask of {name}": mask for name, mask in masks.items()},
            "reveal": self.reveal or None,
            "where": self.where and "a function",
            "snapshot": self.snapshot,
            "revision": self.revision,
        }


def _fingerprint(function: object) -> str:
    return fingerprint(function, FingerprintScope.APPLICATION)


def _is_edited(old: str | None, new: str | None) -> bool:
    return None not in (old, new) and old != new


def as_json(value: msgspec.Struct) -> Definition:
    plain: Definition = msgspec.json.decode(msgspec.json.encode(value))
    return plain


def from_json[T](saved: Definition, kind: type[T]) -> T:
    """Decode a definition. Raises `ConfigError` if it is damaged, or of another kind of part."""
    try:
        return msgspec.convert(saved, kind)
    except msgspec.ValidationError as error:
        raise ConfigError(f"The saved definition cannot be read: {error}. Save it again.") from None


def listed(names: Iterable[str]) -> str:
    return ", ".join(names)


def lower_revision(what: str, revision: int, stored: int) -> str:
    return (
        f"This is revision {revision} of {what}, but revision {stored} has run. Run that one. To go"
        f" back on purpose, give this version revision={stored + 1}."
    )
