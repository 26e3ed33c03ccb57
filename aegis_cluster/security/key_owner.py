"""The identity of a message's sender, as a listener that authenticates by public key knows it."""

from __future__ import annotations

from typing import Final, NamedTuple

CLIENTS_DOMAIN: Final = "clients"


class KeyFile(NamedTuple):
    """An accepted public key.

    name: the owner's name, from inside the file.
    """

    name: str
    public: str
    file: str


class KeyOwner(NamedTuple):
    """The owner of a key.

    name: the name in the key's file.
    key: the public key; empty for the node's operator, to whom no ACL applies.
    host: the address of the connection.
    """

    name: str
    key: str
    host: str

    def __str__(self) -> str:
        """The text that ZeroMQ attaches to each message of the connection."""
        return " ".join(self)

    @classmethod
    def read(cls, text: str) -> KeyOwner:
        return cls(*text.split(" ", 2))

    @property
    def is_operator(self) -> bool:
        return not self.key
