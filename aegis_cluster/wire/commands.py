"""The commands in the cluster's own logs, as record values: [version, tag, field, ...].

    class DropGroup(Command, frozen=True, tag="drop_group"):
        group: str                              # the fields, in their stored order

The rule it protects: a field keeps its position for ever, and new ones are only added at the end,
with a default. A command of a later version is refused, never guessed at.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgpack
import msgspec
from msgspec.structs import astuple

from aegis_cluster.errors import CorruptRecord, PeerViolation

if TYPE_CHECKING:
    from aegis_cluster.versions import Format

_ARRAYS: Final = range(0x92, 0xA0)
"""The first bytes of msgpack arrays with 2 to 15 items."""
_MALFORMED: Final = (msgspec.MsgspecError, PeerViolation, TypeError, ValueError, RecursionError)


class Command(msgspec.Struct, frozen=True, array_like=True):
    """One decision. It holds only results, so that all replicas apply it alike, without a clock or
    chance."""

    omits_empty_end: ClassVar[bool] = False
    """Whether the last field is left out while it is empty, as by the releases that lack it."""

    @property
    def frees_space(self) -> bool:
        """Whether it deletes state, and so is accepted on a full disk."""
        return False

    def stored_fields(self) -> tuple[Any, ...]:
        fields = astuple(self)
        return fields[:-1] if self.omits_empty_end and not fields[-1] else fields

    @property
    def version(self) -> int:
        """The version of its log's format that a program has to know to read it."""
        return 1


class CommandCodec:
    """Encodes and decodes the commands of one log.

    kinds: the union of the log's command types.
    typed: the `dec_hook` for fields that are not stored as msgspec would store them.
    plain: returns what is stored of such a value.
    """

    def __init__(
        self,
        kinds: Any,
        known: Format,
        typed: Callable[[Any, Any], Any] | None = None,
        plain: Callable[[Any], Any] | None = None,
    ) -> None:
        self._known = known
        self._decode: Callable[[bytes], Any] = msgspec.msgpack.Decoder(kinds, dec_hook=typed).decode
        self._encode: Callable[[Any], bytes] = (
            partial(msgpack.packb, default=plain) if plain else msgspec.msgpack.Encoder().encode
        )

    def encode(self, command: Command) -> bytes:
        fields = command.stored_fields()
        return self._encode((command.version, command.__struct_config__.tag, *fields))

    def decode(self, value: bytes) -> Any:
        """Decode a command. Raises `CorruptRecord` if this program can't read it."""
        if len(value) < 2 or value[0] not in _ARRAYS:
            raise CorruptRecord(f"A record does not belong to the {self._known.name}.")
        if value[1] > self._known.newest:
            raise CorruptRecord(
                f"One of the {self._known.name} has version {value[1]}; this release reads up to"
                f" {self._known.newest}. Run a newer aegis-cluster."
            )
        try:
            return self._read(bytes((value[0] - 1,)) + value[2:])
        except _MALFORMED as error:
            raise CorruptRecord(
                f"A record does not belong to the {self._known.name}: {str(error).rstrip('.')}."
            ) from error

    def _read(self, array: bytes) -> Any:
        """Return the command in an array without the version."""
        return self._decode(array)
