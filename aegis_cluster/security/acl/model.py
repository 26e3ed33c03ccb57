"""Rules and what they are about, in the terms of Kafka's ACLs."""

from __future__ import annotations

import ipaddress
from enum import StrEnum
from typing import Final, NamedTuple

from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import RULE_NAME_BYTES_MAX, RULE_PRINCIPAL_BYTES_MAX

ANY: Final = "*"
"""As a host or a literal name, it stands for all."""
EVERYBODY: Final = "User:*"
CLUSTER_NAME: Final = "kafka-cluster"
"""The name of the only resource of the kind `CLUSTER`, as Kafka's tools expect it."""
ANONYMOUS: Final = "ANONYMOUS"
"""The user at a gateway that asks for no login."""
_USER: Final = "User:"


class Mode(StrEnum):
    """The way in which a cluster applies its rules."""

    OFF = "off"
    AUDIT = "audit"
    """Everything is served, and what the rules would refuse is recorded."""
    ENFORCE = "enforce"


class Operation(StrEnum):
    """Kafka's operations. In a rule, `ALL` stands for each of them."""

    ALL = "all"
    READ = "read"
    WRITE = "write"
    CREATE = "create"
    DELETE = "delete"
    ALTER = "alter"
    DESCRIBE = "describe"
    CLUSTER_ACTION = "cluster_action"
    DESCRIBE_CONFIGS = "describe_configs"
    ALTER_CONFIGS = "alter_configs"
    IDEMPOTENT_WRITE = "idempotent_write"
    CREATE_TOKENS = "create_tokens"
    DESCRIBE_TOKENS = "describe_tokens"
    TWO_PHASE_COMMIT = "two_phase_commit"


class Kind(StrEnum):
    """The kinds of resources."""

    TOPIC = "topic"
    GROUP = "group"
    """A consumer group, or a lease."""
    TRANSACTIONAL_ID = "transactional_id"
    QUEUE = "queue"
    """A persistent subscription, by its name on whichever topic."""
    # A subject of the schema registry.
    SUBJECT = "subject"
    CLUSTER = "cluster"
    DELEGATION_TOKEN = "delegation_token"
    USER = "user"
    """Kafka's tools may store rules of these two kinds. No request needs them."""


class Pattern(StrEnum):
    LITERAL = "literal"
    PREFIXED = "prefixed"


class Effect(StrEnum):
    ALLOW = "allow"
    DENY = "deny"


class Caller(NamedTuple):
    """Who sends a request.

    host: the IP address that it comes from; "": only rules for all hosts apply.
    is_trusted: no rule applies, as for a node's own keys.
    """

    user: str
    host: str = ""
    is_trusted: bool = False


class Permission(NamedTuple):
    """An operation on one resource."""

    operation: Operation
    kind: Kind
    name: str = CLUSTER_NAME

    def __str__(self) -> str:
        what = "the cluster" if self.kind is Kind.CLUSTER else f"{_words(self.kind)} {self.name!r}"
        return f"{self.operation} on {what}"


ADMINISTER: Final = Permission(Operation.ALTER, Kind.CLUSTER)
"""The permission to change the rules, which makes an *administrator*."""
OPERATE: Final = Permission(Operation.WRITE, Kind.CLUSTER)
"""The permission to change nodes and move replicas, as an administrator can."""
BACK_UP: Final = Permission(Operation.CLUSTER_ACTION, Kind.CLUSTER)


class Rule(NamedTuple):
    """One ACL.

    principal: see `principal_of`.
    """

    principal: str
    effect: Effect
    operation: Operation
    kind: Kind
    name: str = CLUSTER_NAME
    pattern: Pattern = Pattern.LITERAL
    host: str = ANY

    @property
    def written_name(self) -> str:
        """The name as `name_and_pattern` reads it."""
        return self.name + ANY * (self.pattern is Pattern.PREFIXED)

    def __str__(self) -> str:
        name = self.written_name
        where = "" if self.host == ANY else f" from {self.host}"
        return (
            f"{self.effect} {self.principal}{where} {Permission(self.operation, self.kind, name)}"
        )


def principal_of(user: str) -> str:
    """The principal of a user, or of all users for "*"."""
    return _USER + user


def user_of(principal: str) -> str | None:
    """The user of a principal. None: it is of another type, which Kafka's tools may store."""
    return principal.removeprefix(_USER) if principal.startswith(_USER) else None


def name_and_pattern(text: str) -> tuple[str, Pattern]:
    """Read a name as people write it: `orders`, the prefix `orders*`, or `*` for all."""
    if text != ANY and text.endswith(ANY):
        return text[:-1], Pattern.PREFIXED
    return text, Pattern.LITERAL


def plain_host(host: str) -> str:
    """The one spelling of an IP address by which rules and callers are compared."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host
    return str(getattr(address, "ipv4_mapped", None) or address)


def check_rule(rule: Rule) -> None:
    """Raise `ConfigError` unless a cluster can store the rule."""
    for what, text, most in (
        ("principal", rule.principal, RULE_PRINCIPAL_BYTES_MAX),
        ("host", rule.host, RULE_PRINCIPAL_BYTES_MAX),
        ("name", rule.name, RULE_NAME_BYTES_MAX),
    ):
        if not 1 <= len(text.encode(errors="replace")) <= most:
            raise ConfigError(f"The {what} in an ACL has 1 to {most} bytes, not {text[:80]!r}.")
    if ":" not in rule.principal:
        raise ConfigError(f"A principal is written as 'User:name', not {rule.principal!r}.")
    if rule.kind is Kind.CLUSTER and rule.name != CLUSTER_NAME:
        raise ConfigError(f"In an ACL, the cluster's name is {CLUSTER_NAME!r}, not {rule.name!r}.")


def _words(kind: Kind) -> str:
    return kind.replace("_", " ")
