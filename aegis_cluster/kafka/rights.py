"""Answers requests about users, and about access rights and quotas, of which there are none.

Tools ask for these when they start. They get what Kafka says without an authorizer, and an empty
list of quotas. A change is refused, so that nobody believes in a limit that does not exist.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.errors import ErrorCode, code_of
from aegis_cluster.kafka.messages import security as messages

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.wire.messages.users import User

USERS_ANSWER_S: Final = 5.0
_MECHANISM_NUMBERS: Final = {"SCRAM-SHA-256": 1, "SCRAM-SHA-512": 2}
ON_TOPICS: Final = sum(1 << number for number in (3, 4, 5, 6, 7, 8, 10, 11))
ON_GROUPS: Final = sum(1 << number for number in (3, 6, 8))
ON_CLUSTER: Final = sum(1 << number for number in (5, 7, 8, 9, 10, 11, 12))
"""All operations that Kafka has for each of these, by their numbers in its ACLs."""
_DISABLED: Final = ErrorCode.SECURITY_DISABLED
_NO_RIGHTS: Final = "This cluster has no access rights: its clients may do everything."
_NO_QUOTAS: Final = "This cluster has no quotas."


async def describe_users(
    gateway: Gateway, _caller: Caller, request: messages.DescribeUserScramCredentialsRequest
) -> messages.DescribeUserScramCredentialsResponse:
    """Name the mechanisms of some users, or of all. Kafka's tool asks this with their quotas."""
    try:
        users = await gateway.cluster.users(None, gateway.cluster.deadline_in(USERS_ANSWER_S))
    except AegisError as error:
        return messages.DescribeUserScramCredentialsResponse(0, code_of(error), str(error))
    known = {user.name: user for user in users}
    names = dict.fromkeys(user.name for user in request.users or ()) or known
    return messages.DescribeUserScramCredentialsResponse(
        results=[_described(name, known.get(name)) for name in names]
    )


def _described(name: str, user: User | None) -> messages.DescribeUserScramCredentialsResult:
    if user is None:
        why = "There is no such user."
        return messages.DescribeUserScramCredentialsResult(name, ErrorCode.RESOURCE_NOT_FOUND, why)
    infos = [
        messages.CredentialInfo(
            _MECHANISM_NUMBERS.get(credential.mechanism, 0), credential.iterations
        )
        for credential in user.credentials
    ]
    return messages.DescribeUserScramCredentialsResult(name, credential_infos=infos)


async def describe_acls(
    _gateway: Gateway, _caller: Caller, _request: messages.DescribeAclsRequest
) -> messages.DescribeAclsResponse:
    return messages.DescribeAclsResponse(error_code=_DISABLED, error_message=_NO_RIGHTS)


async def create_acls(
    _gateway: Gateway, _caller: Caller, request: messages.CreateAclsRequest
) -> messages.CreateAclsResponse:
    refusal = messages.AclCreationResult(_DISABLED, _NO_RIGHTS)
    return messages.CreateAclsResponse(results=[refusal] * len(request.creations))


async def delete_acls(
    _gateway: Gateway, _caller: Caller, request: messages.DeleteAclsRequest
) -> messages.DeleteAclsResponse:
    refusal = messages.DeleteAclsFilterResult(_DISABLED, _NO_RIGHTS)
    return messages.DeleteAclsResponse(filter_results=[refusal] * len(request.filters))


async def describe_quotas(
    _gateway: Gateway, _caller: Caller, _request: messages.DescribeClientQuotasRequest
) -> messages.DescribeClientQuotasResponse:
    return messages.DescribeClientQuotasResponse()


async def alter_quotas(
    _gateway: Gateway, _caller: Caller, request: messages.AlterClientQuotasRequest
) -> messages.AlterClientQuotasResponse:
    """Accept the removal of quotas, and refuse all else."""
    return messages.AlterClientQuotasResponse(
        entries=[
            messages.AlterEntryResult(entity=entry.entity)
            if all(change.remove for change in entry.ops)
            else messages.AlterEntryResult(ErrorCode.INVALID_REQUEST, _NO_QUOTAS, entry.entity)
            for entry in request.entries
        ]
    )


HANDLERS: Final[Handlers] = {
    messages.DescribeUserScramCredentialsRequest: describe_users,
    messages.DescribeAclsRequest: describe_acls,
    messages.CreateAclsRequest: create_acls,
    messages.DeleteAclsRequest: delete_acls,
    messages.DescribeClientQuotasRequest: describe_quotas,
    messages.AlterClientQuotasRequest: alter_quotas,
}
