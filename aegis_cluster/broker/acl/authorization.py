"""Identifies the caller of each request and checks its ACLs, before any handler runs.

A caller is the owner of the connection's key. A node's own keys are trusted: that of its operator,
and those of all gateways, which either authorize their clients themselves or name the user for whom
they act. Without keys, nothing distinguishes one client from another, so all are trusted.

The rule it protects: no handler gets a request whose permissions (needs) are undeclared or unmet.

A `ResourcePermission` finds the resources in a request that need one permission. A client's `proof`
is the authenticated identity of its key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.basics.names import is_pattern
from aegis_cluster.basics.topic_roles import is_changelog
from aegis_cluster.broker.acl.audit_text import changes_of
from aegis_cluster.broker.acl.closing import require_closed
from aegis_cluster.broker.acl.permissions import (
    OPERATING,
    REQUEST_PERMISSIONS,
    RequestPermissions,
    ResourcePermission,
)
from aegis_cluster.broker.acl.producer_owners import ProducerOwners
from aegis_cluster.broker.acl.reply_filters import Visibility
from aegis_cluster.broker.delayed.checks import read_batch
from aegis_cluster.broker.groups.readers import with_reader, without_reader
from aegis_cluster.broker.majority import not_caught_up
from aegis_cluster.broker.network.clients import UNKNOWN
from aegis_cluster.broker.network.exchange import error_result
from aegis_cluster.errors import Forbidden, InvalidBatch, NotReady, PeerViolation, TopicExists
from aegis_cluster.ids import DELAYED_TOPIC, LogId
from aegis_cluster.security.acl.authorizer import AccessResult, AuditEvent, Authorizer
from aegis_cluster.security.acl.implied import decide_implied
from aegis_cluster.security.acl.model import (
    ADMINISTER,
    Caller,
    Kind,
    Mode,
    Operation,
    Permission,
    plain_host,
)
from aegis_cluster.security.acl.rules import decide
from aegis_cluster.security.acl.table import Acls
from aegis_cluster.security.key_owner import KeyOwner
from aegis_cluster.wire.descriptions import settings_with
from aegis_cluster.wire.messages.base import Results
from aegis_cluster.wire.messages.groups import GroupHeartbeat
from aegis_cluster.wire.messages.records import AlterTopic, Batch, CreateTopic
from aegis_cluster.wire.messages.subscriptions import OpenReply, OpenSubscription
from aegis_cluster.wire.protocol import buffer_at, convert

if TYPE_CHECKING:
    from aegis_cluster.broker.acl.reply_filters import ReplyFilter
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.broker.network.clients import Client, Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.wire.messages.base import Request

STARTING_MS: Final = 3_000
"""How long a shard without rules of its own waits for them, before it helps to repair a cluster."""
ALLOWED_KEPT_MAX: Final = 200_000
NAME_KEPT_CHARS_MAX: Final = 255
_READ: Final = ResourcePermission(Operation.READ, Kind.TOPIC, lambda log: [log])
_WRITE: Final = _READ._replace(operation=Operation.WRITE)
_DELETE: Final = _READ._replace(operation=Operation.DELETE)
_CONNECT: Final = Permission(Operation.ALL, Kind.CLUSTER)
_AS_GATEWAY: Final = Permission(Operation.CLUSTER_ACTION, Kind.CLUSTER)
_UNDECLARED: Final = RequestPermissions(for_gateways=True)
_NO_GRANTS: Final = Acls(Mode.ENFORCE)
_DENIES_ALL: Final = Authorizer(lambda: _NO_GRANTS)


class Authorization:
    """Authorizes the requests of one shard."""

    def __init__(self, env: Environment, metadata: Metadata, clients: Clients) -> None:
        self._env = env
        self._authorizer = env.authorizer
        self._metadata = metadata
        self._clients = clients
        self._owners = ProducerOwners(env)
        self._started_ms = env.now_ms
        self._index = -1
        self._version = -1
        self._gateways: set[str] = set()
        self._revoked = 0
        self._delayed_logs: set[LogId] = set()
        """The logs of delayed messages, whose batches count as written to their own topics."""
        self._allowed: set[tuple[Caller, Operation, Kind, object]] = set()
        """Accesses that the rules have allowed since the metadata has last changed."""
        self._waiting: dict[Exchange, Request[Any]] = {}
        env.registry.authorization = self
        env.registry.register(
            on_metadata=self.metadata_changed, sizes={"acl_decisions": lambda: len(self._allowed)}
        )

    # ---- who calls

    def identify(self, client: Client) -> None:
        """Set the caller of a connection, from its key and the user that its hello has named."""
        if not client.proof:
            client.caller = client.named or UNKNOWN
            return
        owner = KeyOwner.read(client.proof)
        is_own = owner.key in self._env.context.gateway_keys
        client.is_gateway = is_own or owner.key in self._gateways
        is_trusted = client.is_gateway or owner.is_operator
        client.is_revoked = not is_trusted and owner.key in self._env.metadata.revoked_keys
        client.key_owner = Caller(owner.name, plain_host(owner.host), is_trusted)
        client.caller = client.named if client.named and client.is_gateway else client.key_owner

    def metadata_changed(self) -> None:
        """Follow the keys, and end the waiting requests that are no longer allowed."""
        table = self._env.metadata
        if table.index == self._index:
            return
        self._index = table.index
        self._allowed.clear()
        if DELAYED_TOPIC in table.topics:
            self._delayed_logs = {
                partition.log_id for partition in table.topics[DELAYED_TOPIC].partitions
            }
        gateways = {info.gateway_key for info in table.nodes.values()} - {""}
        if (gateways, len(table.revoked_keys)) != (self._gateways, self._revoked):
            self._gateways = gateways
            self._revoked = len(table.revoked_keys)
            for client in self._clients:
                self.identify(client)
        if table.acls.version != self._version:
            self._version = table.acls.version
            for exchange, request in list(self._waiting.items()):
                try:
                    self._check(
                        exchange.client, request, REQUEST_PERMISSIONS[type(request)].needs, request
                    )
                except Forbidden as error:
                    exchange.end(error)

    # ---- requests

    def admit(self, exchange: Exchange, request: Request[Any]) -> bool:
        """Whether the handler is to get the request, which may have lost some of its items. If not,
        it is answered. Raises `Forbidden`, `NotReady`."""
        client = exchange.client
        table = self._env.metadata
        declared = REQUEST_PERMISSIONS.get(type(request), _UNDECLARED)
        mode = table.acls.mode
        audits = declared.audits
        is_audited = declared.is_audited or (audits and mode is not Mode.OFF and audits(request))
        if is_audited and (client.named or not client.is_gateway):  # or the gateway reports it
            exchange.edit = partial(self._report, client, request, mode)
        if client.caller is UNKNOWN:
            return True
        if table.index != self._index:
            self.metadata_changed()
        if client.caller.is_trusted:
            return True
        if client.is_revoked:
            raise self._revoked_key(client.caller, request.api.name)
        if not self._metadata.is_fresh:
            self._require_rules(declared.is_for_repair)
        if declared.for_gateways:
            self._authorizer.refuse(client.caller, request.api.name, _AS_GATEWAY)
            raise Forbidden(
                f"Cannot send {request.api.name} from this connection: only a gateway may.",
                user=client.caller.user,
            )
        if table.acls.mode is Mode.OFF:
            if self._metadata.is_fresh:
                require_closed(self._env)
            elif client.proof:
                self._admit_without_rules(exchange, request, declared)
            return True
        if client.named is not None and client.caller is client.key_owner:
            self._refuse_impersonation(client.caller, request)
        self._check_request(client, request, declared)
        if declared.items:
            return self._admit_items(exchange, request, declared)
        self._follow(exchange, request, declared)
        return True

    def _admit_without_rules(
        self, exchange: Exchange, request: Request[Any], declared: RequestPermissions
    ) -> None:
        """Let a key look at a shard that cannot learn the ACLs, as a recovery must, but neither
        see a name nor change anything."""
        if declared.is_node_operation:
            raise NotReady(not_caught_up(self._env))
        if declared.reply_filter is not None:
            visibility = Visibility(_DENIES_ALL, exchange.client.caller, self._env.metadata)
            _then_edit(exchange, partial(_filtered, visibility, request, declared.reply_filter))

    def _check_request(
        self, client: Client, request: Request[Any], declared: RequestPermissions
    ) -> None:
        """Raise unless the needs of the request as a whole are met."""
        caller = client.caller
        table = self._env.metadata
        needs = declared.needs
        if isinstance(request, CreateTopic):
            self._report_if_existing(caller, request.name, needs[0])
        if declared.is_node_operation and decide(table.acls.rules, caller, ADMINISTER).rule is None:
            needs = OPERATING
        if isinstance(request, AlterTopic) and self._only_grows_changelog(request):
            # A processor's changelog follows its source, and its ACLs only let it create topics.
            create = Permission(Operation.CREATE, Kind.TOPIC, request.name)
            needs = tuple(need._replace(alternatives=(create,)) for need in needs)
        self._check(client, request, needs, request)
        if isinstance(request, AlterTopic):
            self._guard_records(caller, request)
        if declared.producer is not None and table.acls.mode is Mode.ENFORCE:
            self._require_producer_access(caller, request.api.name, declared.producer(request))

    def _only_grows_changelog(self, request: AlterTopic) -> bool:
        has_other_changes = bool(request.settings) or isinstance(request.replicas, int)
        return not has_other_changes and is_changelog(self._env.metadata.topics.get(request.name))

    def _guard_records(self, caller: Caller, request: AlterTopic) -> None:
        """Reducing retention needs `delete`. Only the controller knows pending changes."""
        if (topic := self._env.metadata.topics.get(request.name)) is not None:
            before = topic.settings
            if settings_with(before, request.settings).keeps_less_than(before):
                self._require(caller, request.api.name, _DELETE, request.name)
        need = Permission(Operation.DELETE, Kind.TOPIC, request.name)
        rules = self._env.metadata.acls.rules
        mode = self._env.metadata.acls.mode
        if mode is Mode.ENFORCE and not decide_implied(rules, caller, need).is_allowed:
            request.must_keep = True  # the controller then refuses to reduce retention

    def _revoked_key(self, caller: Caller, request: str) -> Forbidden:
        if self._env.metadata.acls.mode is not Mode.OFF:
            detail = f"{request} with a revoked key"
            self._authorizer.report(
                AuditEvent(caller, "login", _CONNECT, AccessResult.REFUSED, None, detail)
            )
        return Forbidden(
            f"User {caller.user!r} was removed, and this key is revoked. An administrator makes"
            " another with `aegis keys issue`, or for key files with `aegis keys new`.",
            user=caller.user,
        )

    def check_read(self, client: Client, log_id: LogId) -> None:
        """Raise `Forbidden` unless the client may read this log now."""
        if client.is_revoked:
            raise self._revoked_key(client.caller, "FETCH")
        table = self._env.metadata
        if table.acls.mode is Mode.OFF:
            return
        if table.index != self._index:
            self.metadata_changed()
        if (client.caller, Operation.READ, Kind.TOPIC, log_id) not in self._allowed:
            self._require(client.caller, "FETCH", _READ, log_id)

    def _require_rules(self, is_for_repair: bool) -> None:
        """Raise `NotReady`, because the rules may have changed while this process was down."""
        env = self._env
        is_starting = env.now_ms - self._started_ms < STARTING_MS
        if not is_for_repair or (is_starting and self._metadata.reader is not None):
            raise NotReady(not_caught_up(env))

    def _refuse_impersonation(self, caller: Caller, request: Request[Any]) -> None:
        if not self._authorizer.refuse(caller, request.api.name, _AS_GATEWAY):
            raise Forbidden(
                f"The key of {caller.user!r} is no gateway's, so it cannot act for another user.",
                user=caller.user,
            )

    def _report_if_existing(self, caller: Caller, name: str, creating: ResourcePermission) -> None:
        """Programs make sure of a topic by creating it, which needs no ACL if it is there."""
        table = self._env.metadata
        if name in table.topics:
            needs = Permission(creating.operation, Kind.TOPIC, name), *creating.alternatives
            may_create = any(decide(table.acls.rules, caller, need).is_allowed for need in needs)
            seeing = Permission(Operation.DESCRIBE, Kind.TOPIC, name)
            if not may_create and decide(table.acls.rules, caller, seeing).is_allowed:
                raise TopicExists(f"Topic {name!r} exists already.", topic=name)

    def _check(
        self, client: Client, request: Request[Any], needs: Iterable[ResourcePermission], of: Any
    ) -> None:
        """Raise `Forbidden` unless the needs of a request, or of one of its items, are met."""
        caller = client.caller
        allowed = self._allowed
        for on in needs:
            if on.or_on_queue is not None:
                on = on._replace(alternatives=(Permission(on.or_on_queue, Kind.QUEUE, of.name),))
            for name in on.names(of):
                if isinstance(name, str | int) and (
                    on.for_any or (caller, on.operation, on.kind, name) not in allowed
                ):
                    self._require(caller, request.api.name, on, name)

    def _require(
        self, caller: Caller, request: str, on: ResourcePermission, resource: str | int
    ) -> None:
        name = resource if isinstance(resource, str) else self._topic_of(LogId(resource))
        if name is None:
            return  # there is no replica here, and the handler says so
        need = Permission(on.operation, on.kind, name)
        rules = self._env.metadata.acls.rules
        if on.for_any:
            if not self._authorizer.allows_any(caller, request, need, *on.alternatives):
                raise self._authorizer.forbidden(caller, need)
        elif decide_implied(rules, caller, need).is_allowed:
            if len(self._allowed) >= ALLOWED_KEPT_MAX:
                self._allowed.clear()
            if len(name) <= NAME_KEPT_CHARS_MAX:
                self._allowed.add((caller, on.operation, on.kind, resource))
        elif not self._authorizer.allows(caller, request, need, *on.alternatives):
            is_named = name is resource or self._authorizer.sees(caller, on.kind, name)
            raise self._authorizer.forbidden(caller, need, is_named=is_named)

    def _require_producer_access(self, caller: Caller, request: str, producer: object) -> None:
        """Raise unless the caller may write to the transactions of this producer."""
        if isinstance(producer, int):
            name = self._owners.of(caller.user, producer)
            need = Permission(Operation.WRITE, Kind.TRANSACTIONAL_ID, name)
            is_own = decide_implied(self._env.metadata.acls.rules, caller, need).is_allowed
            if not is_own and not self._authorizer.allows(caller, request, need):
                raise self._authorizer.forbidden(
                    caller, need, is_named=self._authorizer.sees(caller, need.kind, name)
                )

    def _topic_of(self, log_id: LogId) -> str | None:
        topic = self._env.topic_of(log_id)
        if topic is not None:
            return topic.name
        partition = self._env.partitions.get(log_id)
        return None if partition is None else partition.name.topic

    def _admit_items(
        self, exchange: Exchange, request: Request[Any], declared: RequestPermissions
    ) -> bool:
        """Take the refused items out of a request, and put their errors into its reply."""
        items = getattr(request, declared.items)
        refused: dict[int, list[Any]] = {}
        for slot, item in enumerate(items):
            try:
                if type(item) is Batch and item.log_id in self._delayed_logs:
                    target, _ = read_batch(bytes(buffer_at(exchange.parts, slot, "batch")))
                    self._require(exchange.client.caller, request.api.name, _WRITE, target)
                else:
                    self._check(exchange.client, request, declared.each, item)
            except (Forbidden, InvalidBatch) as error:
                refused[slot] = error_result(error)
        if not refused:
            return True
        if len(refused) == len(items):
            exchange.reply(Results(results=list(refused.values())))
            return False
        parts = exchange.parts
        if parts and len(parts) != len(items):
            raise PeerViolation(
                "The request does not have one raw part for each batch that it names."
            )
        parts[:] = [part for slot, part in enumerate(parts) if slot not in refused]
        kept = [item for slot, item in enumerate(items) if slot not in refused]
        setattr(request, declared.items, type(items)(kept))
        _then_edit(exchange, partial(_with_refusals, refused, len(items)))
        return True

    # ---- replies

    def _follow(
        self, exchange: Exchange, request: Request[Any], declared: RequestPermissions
    ) -> None:
        caller = exchange.client.caller
        is_enforced = self._env.metadata.acls.mode is Mode.ENFORCE
        # A group heartbeat carries its user, so that its patterns match only readable topics.
        if isinstance(request, GroupHeartbeat):
            request.topics = without_reader(request.topics)
            if is_enforced and any(map(is_pattern, request.topics)):
                request.topics = with_reader(request.topics, caller)
        if isinstance(request, OpenSubscription) and request.mode == "have":
            _then_edit(exchange, partial(self._report_dead_letter, caller))
        if declared.waits:
            self._waiting[exchange] = request
            exchange.on_answer(partial(self._waiting.pop, exchange))
        if declared.reply_filter is not None:
            _then_edit(
                exchange, partial(self._filter_reply, caller, request, declared.reply_filter)
            )

    def _filter_reply(
        self, caller: Caller, request: Request[Any], reply_filter: ReplyFilter, fields: list[Any]
    ) -> Iterable[Any]:
        table = self._env.metadata
        if table.acls.mode is not Mode.ENFORCE:
            return fields
        return _filtered(Visibility(self._authorizer, caller, table), request, reply_filter, fields)

    def _report_dead_letter(self, caller: Caller, fields: list[Any]) -> list[Any]:
        """Report a missing ACL now that a worker would miss only after a job has failed."""
        opened = convert(OpenReply, _plain(fields))
        if topic := opened.rules.dead_letter:
            need = Permission(Operation.WRITE, Kind.TOPIC, topic)
            self._authorizer.allows(caller, OpenSubscription.api.name, need)
        return fields

    def _report(
        self, client: Client, request: Request[Any], before: Mode, fields: list[Any]
    ) -> list[Any]:
        """Write a successful change to the audit log.

        before: the mode in which it was asked for.
        """
        if before is not Mode.OFF or self._env.metadata.acls.mode is not Mode.OFF:
            listener = "http" if client.caller is client.named else ""
            for operation, kind, name, detail in changes_of(request, _plain(fields)):
                named = self._topic_of(LogId(name)) if isinstance(name, int) else name
                what = request.api.name, Permission(operation, kind, str(named or ""))
                self._authorizer.report(
                    AuditEvent(client.caller, *what, AccessResult.DONE, None, detail, listener)
                )
        return fields


def _filtered(
    visibility: Visibility, request: Request[Any], reply_filter: ReplyFilter, fields: list[Any]
) -> list[Any]:
    reply = convert(request.reply(), _plain(fields))
    reply_filter(visibility, reply)
    return list(reply)


def _plain(fields: list[Any]) -> Any:
    """Return the fields of a reply with its nested messages as lists."""
    return msgspec.to_builtins(fields, builtin_types=(bytes, bytearray, memoryview))


def _then_edit(exchange: Exchange, edit: Callable[[list[Any]], Iterable[Any]]) -> None:
    """Have the reply edited, after the edit that it has already."""
    first = exchange.edit
    exchange.edit = edit if first is None else lambda fields: edit(list(first(fields)))


def _with_refusals(refused: dict[int, list[Any]], count: int, fields: list[Any]) -> list[Any]:
    served = iter(fields[0])
    return [[refused[slot] if slot in refused else next(served) for slot in range(count)]]
