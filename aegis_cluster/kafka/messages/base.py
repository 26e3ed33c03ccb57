"""How Kafka's messages are declared.

    class HeartbeatRequest(Request[HeartbeatResponse]):        # the type of the response
        api = Api(12, "0-4", flexible="4+")                    # its key, and the versions we speak
        group_id: str = ""                                     # the fields, in their order
        group_instance_id: Annotated[str | None, "3+"] = None  # sent in these versions only

A message holds the fields of all versions. Those that a version does not have keep their defaults
when it is read, and are left out when it is written. `codec` reads and writes them.
"""

from collections.abc import Sequence
from typing import Annotated, ClassVar, Final, NamedTuple, get_args

import msgspec


class Fixed(NamedTuple):
    """A value that always takes the same number of bytes; code: its letter in `struct`."""

    code: str


class Tag(NamedTuple):
    """Marks an optional field of the compact encoding, which is sent unless it has its default."""

    number: int


Int8 = Annotated[int, Fixed("b")]
Int16 = Annotated[int, Fixed("h")]
Int32 = Annotated[int, Fixed("i")]
Int64 = Annotated[int, Fixed("q")]
Float64 = Annotated[float, Fixed("d")]
Uuid = Annotated[bytes, Fixed("16s")]
"""A UUID, as its 16 bytes."""

Buffer = bytes | bytearray | memoryview
Records = Buffer | Sequence[Buffer]
"""Record batches, in one chunk or in several. They are sent without a copy."""

NO_ID: Final = bytes(16)
"""The null UUID."""
UNKNOWN_OPERATIONS: Final = -(2**31)
"""No list of authorized operations was asked for."""
NO_VERSION: Final = 2**15


def versions(text: str) -> range:
    """Return the versions in Kafka's notation: `"3"`, `"0-3"` or `"3+"`."""
    first, dash, last = text.removesuffix("+").partition("-")
    if text.endswith("+"):
        return range(int(first), NO_VERSION)
    return range(int(first), int(last if dash else first) + 1)


class Api:
    """One kind of request.

    key: its number in Kafka.
    versions: those that are answered.
    flexible: the versions with the compact encoding (KIP-482).
    """

    __slots__ = ("_flexible", "key", "versions")

    def __init__(self, key: int, spoken: str, *, flexible: str = "") -> None:
        self.key = key
        self.versions = versions(spoken)
        self._flexible = versions(flexible) if flexible else range(0)

    def is_flexible(self, version: int) -> bool:
        return version in self._flexible


class MessagePart(msgspec.Struct):
    """A row in a message, or something that clients put into a field of bytes."""

    api: ClassVar[Api] = Api(-1, "0+")


class Response(MessagePart):
    """The answer to a request. It has the versions of its request, which sets `api`."""


class KafkaRequest[R: "Response"](MessagePart):
    """A request that is answered with R."""

    def __init_subclass__(cls) -> None:
        cls.response().api = cls.api

    @property
    def newest_version(self) -> int:
        """The newest version in which a client can send this request."""
        return self.api.versions[-1]

    @classmethod
    def response(cls) -> type[R]:
        """The type of the response."""
        (declared,) = get_args(cls.__orig_bases__[0])  # type: ignore[attr-defined]
        return declared  # type: ignore[no-any-return]
