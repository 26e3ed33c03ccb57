"""Names the control topic of a change feed, which holds its CDC connector's status and commands.

Under ACLs a feed can have a control topic of its own, instead of the one that all feeds share.
"""

from __future__ import annotations

import shlex
from hashlib import sha256

from aegis_cluster.ids import CDC_TOPIC, CDC_TOPIC_PREFIX
from aegis_cluster.limits import TOPIC_NAME_CHARS_MAX


def control_topic_of(feed: str) -> str:
    """The name of a feed's own control topic. One that would be too long ends in a digest."""
    name = CDC_TOPIC_PREFIX + feed
    if len(name) < TOPIC_NAME_CHARS_MAX:
        return name
    return name[: TOPIC_NAME_CHARS_MAX - 64] + sha256(feed.encode()).hexdigest()


def how_to_allow(user: str, feed: str, operations: str) -> str:
    """Return advice for a user who may not see which control topic a feed has."""
    return (
        f"An administrator gives it with `aegis acl add --user {shlex.quote(user or 'NAME')}"
        f" --topic {control_topic_of(feed)} --allow {operations}`. If the feed's connector does not"
        f" have the preset --connector, that topic is {CDC_TOPIC}."
    )
