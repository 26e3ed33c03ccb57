"""A simulated broker whose clients log in, and which enforces its rules."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from aegis_cluster.client.admin.acls import change_rules, read_acls, set_mode
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.kafka.messages.security import AlterUserScramCredentialsRequest
from aegis_cluster.logins.passwords import new_user
from aegis_cluster.security.acl.model import Effect, Kind, Mode, Operation, Rule, name_and_pattern
from chaos.kafka.rights.login import PASSWORD, logged_in, upsertion
from chaos.kafka.rights.table import ADMIN, ADMIN_RULES
from tests.kafka.simulated_broker import SimulatedBroker

ADMIN_USER = new_user(ADMIN, PASSWORD.encode())


def rule(text, effect=Effect.ALLOW, host="*") -> Rule:
    """Read "ann read topic orders*", or "ann alter cluster"."""
    user, operation, kind, name, *_ = (*text.split(), "kafka-cluster")
    resource = Kind(kind), *name_and_pattern(name)
    return Rule(f"User:{user}", effect, Operation(operation), *resource, host)


class GuardedBroker(SimulatedBroker):
    """admin: a connection with all rights."""

    def __init__(self, world) -> None:
        for gateway in (gateway for node in world.nodes for gateway in node.gateways):
            gateway._arguments = replace(gateway._arguments, users=True)
        super().__init__(world)
        self.cluster = self.call(ClusterClient, self.engine._inner._bootstrap)
        self.call(self.cluster.set_user, ADMIN_USER, self.deadline, replace=False)
        self.change(ADMIN_RULES)
        self.set_mode(Mode.ENFORCE)
        self.admin = self.login(ADMIN)

    @property
    def deadline(self) -> float:
        return self.call(self.cluster.deadline_in, 30)

    def sleep(self, seconds) -> None:
        self.call(asyncio.sleep, seconds)

    def change(self, added=(), removed=()) -> None:
        """Change rules as `aegis acl` does, and let the gateways learn of it."""
        self.call(change_rules, self.cluster, added, removed, self.deadline)
        self.sleep(0.6)

    def set_mode(self, mode) -> None:
        self.call(set_mode, self.cluster, mode, self.deadline, without_keys=True)
        self.sleep(0.6)

    def rules(self) -> set[Rule]:
        return set(self.call(read_acls, self.cluster, self.deadline).rules) - set(ADMIN_RULES)

    def login(self, user, address=None):
        return logged_in(self.wire(address or self.bootstrap_servers.split(",")[0]), user)

    def user(self, name, *rights):
        """Add a user with rights such as "read topic orders", and return its connection."""
        self.admin.ask(AlterUserScramCredentialsRequest((), [upsertion(name)]))
        self.change([rule(f"{name} {right}") for right in rights])
        return self.login(name)
