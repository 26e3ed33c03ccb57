"""Kafka's requests about SCRAM credentials, which list and change the users of `aegis user`.

As in Kafka, a user exists for as long as it has a credential, and each mechanism has its own.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.errors import ErrorCode, Refusal, refusal_of
from aegis_cluster.kafka.messages import security as messages
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.logins import passwords
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages.users import ITERATIONS, SALT_BYTES, User, name_fault

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.wire.messages.users import Credential

    Step = messages.ScramCredentialDeletion | messages.ScramCredentialUpsertion

ANSWER_S: Final = 10.0
MECHANISMS: Final = {1: "SCRAM-SHA-256", 2: "SCRAM-SHA-512"}
_NUMBERS: Final = {name: number for number, name in MECHANISMS.items()}


async def _all_users(gateway: Gateway) -> dict[str, User]:
    users = await gateway.cluster.users(None, gateway.cluster.deadline_in(ANSWER_S))
    return {user.name: user for user in users}


async def describe_users(
    gateway: Gateway, caller: Caller, request: messages.DescribeUserScramCredentialsRequest
) -> messages.DescribeUserScramCredentialsResponse:
    """Name the mechanisms of some users, or of all."""
    times = Counter(user.name for user in request.users or ())
    try:
        access_of(gateway, caller, request).require(Kind.CLUSTER)
        known = await _all_users(gateway)
    except (AegisError, Refusal) as error:
        failure = refusal_of(error)
        rows = [messages.DescribeUserScramCredentialsResult("", *failure) for _ in times]
        return messages.DescribeUserScramCredentialsResponse(0, *failure, rows)
    return messages.DescribeUserScramCredentialsResponse(
        results=[_described(name, known.get(name), times[name]) for name in times or known]
    )


def _described(
    name: str, user: User | None, times: int
) -> messages.DescribeUserScramCredentialsResult:
    result = messages.DescribeUserScramCredentialsResult
    if times > 1:
        return result(name, ErrorCode.DUPLICATE_RESOURCE, "The request names this user twice.")
    if user is None or not user.credentials:
        return result(name, ErrorCode.RESOURCE_NOT_FOUND, "There is no such user.")
    infos = [
        messages.CredentialInfo(_NUMBERS.get(credential.mechanism, 0), credential.iterations)
        for credential in user.credentials
    ]
    return result(name, credential_infos=infos)


async def alter_users(
    gateway: Gateway, caller: Caller, request: messages.AlterUserScramCredentialsRequest
) -> messages.AlterUserScramCredentialsResponse:
    """Make all changes of a user, or none of them."""
    access = access_of(gateway, caller, request)
    result = messages.AlterUserScramCredentialsResult
    steps: defaultdict[str, list[Step]] = defaultdict(list)
    listed: list[Step] = [*request.deletions, *request.upsertions]
    for step in listed:
        steps[step.name].append(step)

    async def alter(name: str) -> messages.AlterUserScramCredentialsResult:
        try:
            credentials = _after(name, known.get(name), steps[name])
            await _store(gateway, User(name, credentials))
        except (AegisError, Refusal) as error:
            return result(name, *refusal_of(error))
        access.record(Kind.CLUSTER, detail=f"{'set' if credentials else 'removed'} user {name}")
        return result(name)

    try:
        access.require(Kind.CLUSTER)
        known = await _all_users(gateway)
    except (AegisError, Refusal) as error:
        refusals = [result(name, *refusal_of(error)) for name in sorted(steps)]
        return messages.AlterUserScramCredentialsResponse(results=refusals)
    return messages.AlterUserScramCredentialsResponse(results=await map_concurrently(alter, steps))


def _after(name: str, user: User | None, steps: Sequence[Step]) -> list[Credential]:
    """Return a user's credentials after these steps. Raises `Refusal`."""
    if fault := name_fault(name):
        raise Refusal(ErrorCode.UNACCEPTABLE_CREDENTIAL, f"{fault.capitalize()}.")
    if len({step.mechanism for step in steps}) < len(steps):
        raise Refusal(ErrorCode.DUPLICATE_RESOURCE, "The request changes a credential twice.")
    credentials = {} if user is None else {kept.mechanism: kept for kept in user.credentials}
    for step in steps:
        mechanism = MECHANISMS.get(step.mechanism)
        if mechanism is None:
            raise Refusal(ErrorCode.UNSUPPORTED_SASL_MECHANISM, "There is no such mechanism.")
        if isinstance(step, messages.ScramCredentialUpsertion):
            credentials[mechanism] = _credential(mechanism, step)
        elif credentials.pop(mechanism, None) is None:
            raise Refusal(ErrorCode.RESOURCE_NOT_FOUND, f"The user has no {mechanism} credential.")
    return [credentials[mechanism] for mechanism in sorted(credentials)]


def _credential(mechanism: str, step: messages.ScramCredentialUpsertion) -> Credential:
    if step.iterations not in ITERATIONS or len(step.salt) not in SALT_BYTES:
        raise Refusal(
            ErrorCode.UNACCEPTABLE_CREDENTIAL,
            f"The credential is invalid. Use {ITERATIONS[0]} to {ITERATIONS[-1]}"
            f" iterations, and a salt of {SALT_BYTES[0]} to {SALT_BYTES[-1]} bytes.",
        )
    salted = bytes(step.salted_password)
    salt = bytes(step.salt)
    return passwords.from_salted(mechanism, salted, salt, step.iterations)


async def _store(gateway: Gateway, user: User) -> None:
    cluster = gateway.cluster
    deadline = gateway.cluster.deadline_in(ANSWER_S)
    if not user.credentials:
        await cluster.remove_user(user.name, deadline)
        return
    await cluster.set_user(user, deadline, replace=True)


HANDLERS: Final[Handlers] = {
    messages.DescribeUserScramCredentialsRequest: describe_users,
    messages.AlterUserScramCredentialsRequest: alter_users,
}
