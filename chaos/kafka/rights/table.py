"""Plays each sample by users whose rights are made from what its request declares."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import security
from aegis_cluster.kafka.security.acls import creation_of
from aegis_cluster.kafka.security.permissions import REQUIRED_PERMISSIONS
from aegis_cluster.security.acl.model import (
    ANY,
    CLUSTER_NAME,
    Effect,
    Kind,
    Operation,
    Pattern,
    Rule,
    principal_of,
)
from aegis_cluster.security.acl.rules import IMPLIED_BY
from chaos.kafka.answers import has_code, plain, unequal
from chaos.kafka.differences import meant
from chaos.kafka.pair import WAIT_MAX_S, Broker, repeated
from chaos.kafka.rights.login import logged_in, upsertion
from chaos.kafka.rights.samples import PREFIX, SAMPLES, Stage
from chaos.kafka.wire import Wire

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from chaos.kafka.rights.samples import Sample

    Rights = frozenset[tuple[Kind, Operation]]

ADMIN: Final = "admin"
CODES: Final = {
    Kind.TOPIC: ErrorCode.TOPIC_AUTHORIZATION_FAILED,
    Kind.GROUP: ErrorCode.GROUP_AUTHORIZATION_FAILED,
    Kind.TRANSACTIONAL_ID: ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    Kind.CLUSTER: ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
}
ADMIN_RULES: Final = [
    Rule(principal_of(ADMIN), Effect.ALLOW, Operation.ALL, kind, CLUSTER_NAME if is_one else ANY)
    for kind in CODES
    for is_one in [kind is Kind.CLUSTER]
]
"""The administrator needs these, and the password of `login`."""
_OPERATIONS: Final = list(Operation)[1:11]
_ALL: Final = frozenset((kind, operation) for kind in CODES for operation in _OPERATIONS)
_OWN: Final = ("brokers", "cluster_id", "topic_id")
_OWN_IF_SERVED: Final = (
    "host", "port", "leader_epoch", "records", "log_start_offset", "documentation", "log_dir",
    "total_bytes", "usable_bytes", "producer_id", "producer_epoch", "transaction_start_time_ms",
    "member_id", "member_epoch", "group_epoch", "assignment_epoch", "heartbeat_interval_ms",
    "client_host",
)  # fmt: skip


class Role(NamedTuple):
    """lacks: the kinds of resources of which it is refused one."""

    name: str
    rights: Rights
    lacks: tuple[Kind, ...] = ()


class Row(NamedTuple):
    sample: Sample
    version: int
    role: Role
    response: Any

    def __str__(self) -> str:
        return f"{self.sample} {self.version} with {self.role.name}"

    @property
    def answer(self) -> Any:
        """The response without what each broker chooses for itself."""
        if self.role.lacks:
            return plain(self.response, *_OWN)
        answer = plain(self.response, *_OWN, *_OWN_IF_SERVED)
        if "groups" in answer:
            answer["groups"].sort(key=str)
        return answer

    @property
    def is_as_declared(self) -> bool:
        reported = str(plain(self.response, "topic_config_error_code"))
        refused = {kind for kind, code in CODES.items() if code.name in reported}
        if self.sample.lists:
            is_listed = repr(self.sample.lists) in reported
            return is_listed != bool(self.role.lacks) and refused <= set(self.role.lacks)
        return refused <= set(self.role.lacks) and bool(refused) == bool(self.role.lacks)


def roles_of(sample: Sample) -> Iterator[Role]:
    operations, on_cluster = REQUIRED_PERMISSIONS[sample.request]
    exact = frozenset((kind, operations[kind]) for kind in sample.kinds)
    instead = [] if on_cluster is None else [(Kind.CLUSTER, on_cluster)]
    if exact == {(Kind.CLUSTER, Operation.IDEMPOTENT_WRITE)}:
        instead.append((Kind.TOPIC, Operation.WRITE))
    yield Role("no right", frozenset(), sample.kinds)
    for kind in sample.kinds:
        enough = {
            (of, operation)
            for of, needed in ((kind, operations[kind]), *instead)
            for operation in (needed, *IMPLIED_BY.get(needed, ()))
        }
        yield Role(f"all but {operations[kind]} on the {kind}", _ALL - enough, (kind,))
    yield Role("the exact rights", exact)
    for kind, operation in instead:
        yield Role(f"{operation} on the {kind}", frozenset({(kind, operation)}))


def _rule(user: str, kind: Kind, operation: Operation) -> Rule:
    rule = Rule(principal_of(user), Effect.ALLOW, operation, kind)
    return rule if kind is Kind.CLUSTER else rule._replace(name=PREFIX, pattern=Pattern.PREFIXED)


def play(
    address: str,
    connect: Callable[[str], Wire] = Wire,
    versions: Callable[[Sequence[int]], Sequence[int]] = list,
) -> Iterator[Row]:
    """Play the table on a single broker that enforces its rules. versions: chooses among those of
    a sample."""

    def broker_of(user: str) -> Broker:
        broker = Broker(address, lambda address: logged_in(connect(address), user))
        return brokers.enter_context(contextlib.closing(broker))

    rights = dict.fromkeys(role.rights for sample in SAMPLES for role in roles_of(sample))
    names = {each: f"user-{number}" for number, each in enumerate(rights)}
    with contextlib.ExitStack() as brokers:
        admin = broker_of(ADMIN)
        _add_users(admin, names)
        stage, users = Stage(admin), {each: broker_of(name) for each, name in names.items()}
        for sample in SAMPLES:
            offered = [
                number for number in sample.request.api.versions if number in sample.versions
            ]
            for version in versions(offered):
                for role in roles_of(sample):
                    response = users[role.rights].ask(sample.make(stage), version)
                    yield Row(sample, version, role, response)


def faults(ours: Sequence[Row], kafkas: Sequence[Row]) -> Iterator[str]:
    """Describe our answers that are not as declared, or differ from Kafka's in a way that we do not
    mean."""
    for row, kafkas_row in zip(ours, kafkas, strict=True):
        if not row.is_as_declared:
            yield f"{row}: not as declared: {row.response}"
        lines = (f"{row}: {place}" for place in unequal(row.answer, kafkas_row.answer))
        yield from (line for line in lines if meant(line) is None)


def _add_users(admin: Broker, names: dict[Rights, str]) -> None:
    rules = [_rule(name, *right) for rights, name in names.items() for right in sorted(rights)]
    for response in (
        admin.ask(security.CreateAclsRequest(list(map(creation_of, rules)))),
        admin.ask(
            security.AlterUserScramCredentialsRequest((), list(map(upsertion, names.values())))
        ),
    ):
        assert not has_code(response, set(ErrorCode) - {ErrorCode.NONE}), response
    # Apache Kafka acknowledges them before its broker knows them.
    asked = security.DescribeUserScramCredentialsRequest(None)
    repeated(lambda: admin.ask(asked), lambda got: len(got.results) > len(names), WAIT_MAX_S)
