"""Logins, access permissions and quotas."""

from collections.abc import Sequence
from typing import Annotated

from aegis_cluster.kafka.messages.base import (
    Api,
    Float64,
    Int8,
    Int16,
    Int32,
    Int64,
    KafkaRequest,
    MessagePart,
    Response,
)


class SaslHandshakeResponse(Response):
    error_code: Int16 = 0
    mechanisms: Sequence[str] = ()


class SaslHandshakeRequest(KafkaRequest[SaslHandshakeResponse]):
    api = Api(17, "0-1")
    mechanism: str = ""


class SaslAuthenticateResponse(Response):
    error_code: Int16 = 0
    error_message: str | None = None
    auth_bytes: bytes = b""
    session_lifetime_ms: Annotated[Int64, "1+"] = 0


class SaslAuthenticateRequest(KafkaRequest[SaslAuthenticateResponse]):
    api = Api(36, "0-2", flexible="2+")
    auth_bytes: bytes = b""


class AclDescription(MessagePart):
    principal: str = ""
    host: str = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class DescribeAclsResource(MessagePart):
    resource_type: Int8 = 0
    resource_name: str = ""
    pattern_type: Int8 = 3
    acls: Sequence[AclDescription] = ()


class DescribeAclsResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    resources: Sequence[DescribeAclsResource] = ()


class DescribeAclsRequest(KafkaRequest[DescribeAclsResponse]):
    api = Api(29, "1-3", flexible="2+")
    resource_type_filter: Int8 = 0
    resource_name_filter: str | None = ""
    pattern_type_filter: Int8 = 3
    principal_filter: str | None = ""
    host_filter: str | None = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class AclCreationResult(MessagePart):
    error_code: Int16 = 0
    error_message: str | None = None


class CreateAclsResponse(Response):
    throttle_time_ms: Int32 = 0
    results: Sequence[AclCreationResult] = ()


class AclCreation(MessagePart):
    resource_type: Int8 = 0
    resource_name: str = ""
    resource_pattern_type: Int8 = 3
    principal: str = ""
    host: str = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class CreateAclsRequest(KafkaRequest[CreateAclsResponse]):
    api = Api(30, "1-3", flexible="2+")
    creations: Sequence[AclCreation] = ()


class DeleteAclsMatchingAcl(MessagePart):
    error_code: Int16 = 0
    error_message: str | None = None
    resource_type: Int8 = 0
    resource_name: str = ""
    pattern_type: Int8 = 3
    principal: str = ""
    host: str = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class DeleteAclsFilterResult(MessagePart):
    error_code: Int16 = 0
    error_message: str | None = None
    matching_acls: Sequence[DeleteAclsMatchingAcl] = ()


class DeleteAclsResponse(Response):
    throttle_time_ms: Int32 = 0
    filter_results: Sequence[DeleteAclsFilterResult] = ()


class DeleteAclsFilter(MessagePart):
    resource_type_filter: Int8 = 0
    resource_name_filter: str | None = ""
    pattern_type_filter: Int8 = 3
    principal_filter: str | None = ""
    host_filter: str | None = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class DeleteAclsRequest(KafkaRequest[DeleteAclsResponse]):
    api = Api(31, "1-3", flexible="2+")
    filters: Sequence[DeleteAclsFilter] = ()


class EntityData(MessagePart):
    entity_type: str = ""
    entity_name: str | None = ""


class ValueData(MessagePart):
    key: str = ""
    value: Float64 = 0.0


class EntryData(MessagePart):
    entity: Sequence[EntityData] = ()
    values: Sequence[ValueData] = ()


class DescribeClientQuotasResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    entries: Sequence[EntryData] | None = ()


class ComponentData(MessagePart):
    entity_type: str = ""
    match_type: Int8 = 0
    match: str | None = ""


class DescribeClientQuotasRequest(KafkaRequest[DescribeClientQuotasResponse]):
    api = Api(48, "0-1", flexible="1+")
    components: Sequence[ComponentData] = ()
    strict: bool = False


class AlterEntryResult(MessagePart):
    error_code: Int16 = 0
    error_message: str | None = None
    entity: Sequence[EntityData] = ()


class AlterClientQuotasResponse(Response):
    throttle_time_ms: Int32 = 0
    entries: Sequence[AlterEntryResult] = ()


class OpData(MessagePart):
    key: str = ""
    value: Float64 = 0.0
    remove: bool = False


class AlterEntryData(MessagePart):
    entity: Sequence[EntityData] = ()
    ops: Sequence[OpData] = ()


class AlterClientQuotasRequest(KafkaRequest[AlterClientQuotasResponse]):
    api = Api(49, "0-1", flexible="1+")
    entries: Sequence[AlterEntryData] = ()
    validate_only: bool = False


class CredentialInfo(MessagePart):
    mechanism: Int8 = 0
    iterations: Int32 = 0


class DescribeUserScramCredentialsResult(MessagePart):
    user: str = ""
    error_code: Int16 = 0
    error_message: str | None = None
    credential_infos: Sequence[CredentialInfo] = ()


class DescribeUserScramCredentialsResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    results: Sequence[DescribeUserScramCredentialsResult] = ()


class UserName(MessagePart):
    name: str = ""


class DescribeUserScramCredentialsRequest(KafkaRequest[DescribeUserScramCredentialsResponse]):
    api = Api(50, "0", flexible="0+")
    users: Sequence[UserName] | None = ()


class AlterUserScramCredentialsResult(MessagePart):
    user: str = ""
    error_code: Int16 = 0
    error_message: str | None = None


class AlterUserScramCredentialsResponse(Response):
    throttle_time_ms: Int32 = 0
    results: Sequence[AlterUserScramCredentialsResult] = ()


class ScramCredentialDeletion(MessagePart):
    name: str = ""
    mechanism: Int8 = 0


class ScramCredentialUpsertion(MessagePart):
    name: str = ""
    mechanism: Int8 = 0
    iterations: Int32 = 0
    salt: bytes = b""
    salted_password: bytes = b""


class AlterUserScramCredentialsRequest(KafkaRequest[AlterUserScramCredentialsResponse]):
    api = Api(51, "0", flexible="0+")
    deletions: Sequence[ScramCredentialDeletion] = ()
    upsertions: Sequence[ScramCredentialUpsertion] = ()
