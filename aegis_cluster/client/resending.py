"""Prepares a message that was read, and perhaps edited, for publishing: its bytes and partition.

The rule it protects: an edit is published or refused, and what is not edited stays as it was.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec import UNSET

from aegis_cluster.client.message import ReceivedMessage
from aegis_cluster.client.message_json import Binary, bytes_of, checksum, json_in, plain, readable
from aegis_cluster.client.subscriptions import letter_headers
from aegis_cluster.errors import Forbidden, InvalidTopic, Misuse, TopicNotFound
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from aegis_cluster.client.message_json import NewMessage
    from aegis_cluster.wire.descriptions import TopicInfo

UNCHECKED: Final = "decoded cannot be compared with its bytes, so the bytes count"
ROUNDED: Final = "number in decoded looks rounded by a tool, so its stored digits count"


class Codec(Protocol):
    """The formats of the schema registry."""

    async def decoded(self, message: ReceivedMessage, /) -> ReceivedMessage: ...
    def value_of(self, data: bytes, subject: str, /) -> Any: ...
    def encoded_like(self, stored: bytes, text: str | bytes, subject: str, /) -> bytes: ...


def has_views(new: NewMessage) -> bool:
    """Whether it also has its key or payload in a readable form."""
    return (new.decoded, new.decoded_key, new.json, new.text) != (UNSET, UNSET, None, None)


async def apply_edits(new: NewMessage, topic: str, codec: Codec) -> list[str]:
    """Encode the edits of `decoded` and `decoded_key` as the bytes beside them are encoded.

    Returns warnings, which the user has to see. Raises `ValueError` with the end of a sentence.
    """
    topic = new.topic or topic
    doubts = list[str]()
    try:
        _check_copies(new)
        for name in ("decoded", "decoded_key"):
            value = getattr(new, name)
            if value is not UNSET and checksum(value) != new.checksums.get(name):
                await codec.decoded(ReceivedMessage(plain(new.key), new.payload, topic=topic))
                _apply(new, name, topic, codec, doubts)
    except Misuse as error:
        raise ValueError(f"has an edit in {name} that is rejected: {error}".rstrip(".")) from None
    except RecursionError:
        raise ValueError("is nested too deeply") from None
    return doubts


def _apply(new: NewMessage, name: str, topic: str, codec: Codec, doubts: list[str]) -> None:
    is_key = name == "decoded_key"
    value = getattr(new, name)
    data: Any = bytes_of(new.key) if is_key else new.payload
    subject = f"{topic}-key" if is_key else f"{topic}-value"
    if not isinstance(data, bytes):
        if name in new.checksums and value != data:
            raise Misuse(f"The bytes were replaced too; delete {name}.")
        return
    is_plain = not is_key and json_in(data) is not data
    before = json_in(data) if is_plain else codec.value_of(data, subject)
    if isinstance(before, bytes):
        if name not in new.checksums:
            doubts.append(UNCHECKED)
            return
        raise ValueError(
            f"has {name}, but no schema that you may read decodes its bytes: delete {name} to"
            " publish them as they are"
        )
    if is_key and isinstance(value, str) and not isinstance(before, str):
        with suppress(ValueError):  # a key is shown as the text of its JSON
            value = exact_json.read(value)
    value = _with_digits(value, before, doubts)
    if checksum(value) != checksum(before):
        text = exact_json.write(value)
        data = text if is_plain else codec.encoded_like(data, text, subject)
        if is_key:
            new.key = Binary(data)
        else:
            new.payload = data


def _with_digits(value: Any, before: Any, doubts: list[str]) -> Any:
    """Undo what jq or JavaScript do to the numbers that nobody has edited."""
    match value, before:
        case dict(), dict():
            return {name: _with_digits(value[name], before.get(name), doubts) for name in value}
        case list(), list() if len(value) == len(before):
            return [_with_digits(item, before[n], doubts) for n, item in enumerate(value)]
        case int() | float(), int() | float() if bool not in (type(value), type(before)):
            given, stored = map(exact_json.decimal_of, (value, before))
            if given in (stored, exact_json.decimal_of(float(stored))):
                if given != stored:
                    doubts.append(ROUNDED)
                return before
    return value


def _check_copies(new: NewMessage) -> None:
    """The dashboard's routes repeat the payload as text, for browsers."""
    is_same = new.text in (None, readable(new.payload))
    if new.json is not None:
        shown = new.payload if new.decoded is UNSET else new.decoded
        try:
            is_same = is_same and checksum(exact_json.read(new.json)) == checksum(shown)
        except ValueError:
            is_same = False
    if not is_same:
        raise ValueError(
            "has a json or text that differs from its payload: edit payload or decoded, and delete"
            " json and text"
        )


class Partitions:
    """Chooses the partitions of messages in a topic.

    describe: finds another topic.
    """

    def __init__(self, target: TopicInfo, describe: Callable[[str], Awaitable[TopicInfo]]) -> None:
        self._name = target.name
        self._count = len(target.partitions)
        self._describe = describe
        self._topics: dict[str, TopicInfo | None] = {target.name: target}

    async def of(self, new: NewMessage) -> int | None:
        """The partition that it had, since clients have different partitioners. None: its key
        decides, as it must in a topic with another number of partitions."""
        if new.partition is None or new.topic is None or new.topic == self._name:
            return new.partition
        # A dead letter returns to the partition that its headers name.
        if new.headers.get(letter_headers.TOPIC) == self._name:
            with suppress(ValueError):
                number = int(str(new.headers.get(letter_headers.PARTITION)))
                return number if 0 <= number < self._count else None
        if new.key is None:
            return new.partition % self._count  # this keeps the order of each partition
        source = await self.topic(new.topic)
        return new.partition if source and len(source.partitions) == self._count else None

    async def topic(self, name: str) -> TopicInfo | None:
        if name not in self._topics:
            self._topics[name] = None
            with suppress(TopicNotFound, Forbidden, InvalidTopic, Misuse):
                self._topics[name] = await self._describe(name)
        return self._topics[name]
