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
TASK: Final = f"{PREFIX}task"
"""The ID of the task, if the message was one."""
TASK_OPTIONS: Final = f"{PREFIX}task-options"
"""The header of the task in hexadecimal, if its queue has kept its state."""
ORIGIN: Final = f"{PREFIX}origin"
"""The ids of the subscription and of the message's log, which distinguish them from others of the
same names.
"""
REPLAYED_FOR: Final = f"{PREFIX}replayed-for"
"""The first header of a letter that was published again: its topic, "/", and its subscription."""
LOST: Final = f"{PREFIX}lost"
"""Set if the message was deleted before its letter was written. The letter then only says where
the message was."""
