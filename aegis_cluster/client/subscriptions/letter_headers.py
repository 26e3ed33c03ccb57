"""The headers that a dead letter has beside those of its message."""

from typing import Final

PREFIX: Final = "aegis-dead-letter-"
TOPIC: Final = f"{PREFIX}topic"
PARTITION: Final = f"{PREFIX}partition"
OFFSET: Final = f"{PREFIX}offset"
SUBSCRIPTION: Final = f"{PREFIX}subscription"
DELIVERIES: Final = f"{PREFIX}deliveries"
ERROR: Final = f"{PREFIX}error"
TRACEBACK: Final = f"{PREFIX}traceback"
LOST: Final = f"{PREFIX}lost"
"""Set if the message was deleted before its letter was written. The letter then only says where
the message was."""
