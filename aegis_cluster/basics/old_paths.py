"""Import paths of earlier releases that have moved: `aegis_cluster.subscriber` still works.

An old path gives the same module object, so classes are identical under both paths.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from types import CodeType, ModuleType

# By present package, the modules that have moved there: `old`, or `old=new` for a new name.
PACKAGES = {
    "archives": "backup.archive backup.object_store backup.location",
    "background": "worker",
    "background.scheduling": "scheduling=__init__ scheduling.schedule scheduling.store"
    " scheduling.ticks",
    "basics": "arguments names quantities basics.later=lazy_imports"
    " basics.earlier_calls=legacy_methods _moved=old_paths topic_roles",
    "basics.concurrency": "basics.backoff basics.failure basics.tasks basics.waiting",
    "basics.text": "wall_clock instead=suggestions visible=printable http.json_text"
    " basics.seldom=repeated_warnings basics.blame=user_traceback basics.extras basics.json_text"
    " basics.printable basics.repeated_warnings basics.suggestions basics.user_traceback"
    " basics.wall_clock basics.web_addresses",
    "broker": "broker.witness=disk_rollback",
    "broker.acl": "broker.rights=__init__ broker.rights.acts=audit_text broker.rights.requests"
    " broker.rights.owners=producer_owners broker.rights.needs=permissions"
    " broker.rights.gate=authorization broker.rights.screens=reply_filters"
    " broker.rights.doors=listener_warnings",
    "broker.delayed": "broker.later=__init__ broker.later.clock broker.later.requests"
    " broker.later.arrivals broker.later.commands broker.later.space broker.later.follower"
    " broker.later.scheduler broker.later.planning broker.later.timetable broker.later.checks"
    " broker.later.shelves=outbox broker.delayed.shelves=outbox",
    "broker.maintenance": "broker.upkeep=__init__ broker.upkeep.settling"
    " broker.upkeep.leadership broker.upkeep.backups broker.upkeep.compaction"
    " broker.upkeep.scavenging broker.upkeep.scrub broker.upkeep.retention broker.upkeep.disks",
    "broker.metadata": "broker.metadata.fold=state_machine"
    " broker.metadata.founders=initial_members",
    "broker.moves": "broker.moves.survey=shard_reports",
    "broker.network": "broker.network.crowd=connection_limit"
    " broker.network.supervisor_line=supervisor_channel",
    "broker.records": "broker.records.lines=write_order",
    "broker.recovery": "broker.recovery.survey=inventory",
    "broker.replica": "broker.replica.patrol=check_rotation broker.replica.offers=snapshot_offers"
    " broker.replica.pace=move_throttle broker.replica.fold=state_machine",
    "broker.subscriptions": "broker.subscriptions.shelving=spilling"
    " broker.subscriptions.lines=packed_queue",
    "cdc": "client.feeds=feed_log cdc.tracker=column_filter cdc.control=commands",
    "cdc.postgres": "cdc.pgoutput cdc.postgres_rows=rows cdc.postgres_snapshot=snapshot"
    " cdc.postgres_stream=stream cdc.postgres_types=types"
    " cdc.postgres.catalogue=system_catalog",
    "cdc.mysql": "cdc.mysql.catalogue=system_catalog",
    "cdc.sqlite": "cdc.sqlite_schema=schema",
    "cdc.targets": "cdc.mirror.target cdc.mirror.postgres cdc.mirror.sqlite cdc.mirror.rows",
    "cli": "cli.start=positions",
    "cli.acl": "cli.acl.trail=audit_log",
    "cli.backup": "cli.backup_commands=commands cli.backup_progress=progress"
    " cli.restore_command=restore",
    "cli.consumers": "cli.group_commands cli.subscription_commands cli.replay_commands cli.lags",
    "cli.nodes": "cli.cluster_commands cli.kafka_commands cli.node_commands cli.node_add"
    " cli.newcomer=joining cli.move_commands cli.move_report cli.status_report cli.log_commands"
    " cli.log_report",
    "cli.output": "cli.bars cli.tables cli.terminal cli.message_lines",
    "cli.security": "cli.keys_commands cli.user_commands cli.token_commands cli.quota_commands",
    "cli.topics": "cli.topic_commands cli.topic_report cli.publish cli.consume cli.find"
    " cli.feed=row_reader cli.tally=publish_progress cli.later_commands=delayed_commands"
    " cli.txn_commands",
    "client": "message topics home_loop portal",
    "client.admin": "client.view=status client.connection.status client.connection.moves"
    " client.connection.joining client.connection.lagging=status_snapshot"
    " http.ui.survey=status_snapshot client.admin.survey=status_snapshot"
    " client.connection.rights=acls client.connection.metadata_status=status_snapshot client.quotas"
    " client.tokens",
    "client.connection": "client.link client.socket client.cluster client.metadata"
    " client.background client.first_answer client.coordinator=coordinators",
    "client.publish": "producer transaction transactional_ids publishing=many"
    " client.partition_queue client.producer=batches client.stored=outcome"
    " client.transactions=transaction_calls client.publish.later=delayed",
    "client.read": "explain.share_groups=lag subscriber subscribe_config filters history"
    " membership message_batch handled=progress group=consumer_group client.fetcher client.offsets"
    " client.moments=time_lookup client.group_session=heartbeats client.read.moments=time_lookup",
    "client.subscriptions": "persistent client.subscription_calls=calls"
    " client.subscription_holdings=holdings client.subscription_scout=read_ahead"
    " client.subscription_session=session client.subscription_settling=settling"
    " client.burials=dead_letters client.lease_reader=record_reader",
    "cluster": "cluster.rights=acls cluster.own_logs=internal_logs cluster.evening=leveling",
    "databases": "basics.postgres basics.database_errors=errors",
    "engine": "channel embedded engine_calls=calls shared_directory",
    "event": "client.events=link client.event_transactions=transactions",
    "host": "steady_clock node.orphans basics.build basics.children basics.greenlets"
    " basics.inbox basics.loop_thread basics.orphans basics.process_end basics.process_tree"
    " basics.socket_watcher basics.steady_clock basics.system",
    "http": "http.logins=authentication http.answers=responses http.recent=cache"
    " http.keeping_up=readiness",
    "http.metrics": "http.metrics.sight=visibility",
    "http.schemas": "http.schemas.sight=visibility",
    "http.sql": "http.sql.talk=protocol",
    "http.ui": "http.ui.asking=parameters",
    "integrations.celery": "integrations.celery.bell=wakeup integrations.celery.patience=retries",
    "kafka": "kafka.room=memory_pool kafka.outlet=response_writer kafka.rounds=shared_reads",
    "kafka.admin": "kafka.config_values kafka.configs kafka.elections kafka.log_dirs"
    " kafka.named_topics kafka.reassignments kafka.topic_settings kafka.topics",
    "kafka.records": "kafka.batch_checks kafka.emptied=empty_batches kafka.fetch"
    " kafka.fetch_sessions kafka.offsets kafka.produce kafka.reading kafka.repeated_fetch"
    " kafka.single_batch kafka.write_rules",
    "kafka.security": "kafka.access kafka.acls kafka.login=sasl"
    " kafka.login_dialogues=sasl_mechanisms kafka.needs=permissions kafka.quotas"
    " kafka.pacing=throttling kafka.users",
    "logins": "security.passwords security.tokens",
    "monitoring": "http.metrics.moments=append_times http.metrics.append_times"
    " http.ui.letter_counts monitoring.census=consumer_collector monitoring.stillness=stalls",
    "monitoring.explain": "cli.explain=__init__ cli.explain.findings cli.explain.gather"
    " cli.explain.groups cli.explain.partitions cli.explain.subscriptions cli.explain.topics"
    " cli.explain.transactions explain=__init__ explain.findings explain.gather explain.groups"
    " explain.partitions explain.subscriptions explain.topics explain.transactions",
    "network": "tcp_info host_name zeromq read_ahead=flood_guard basics.pacing"
    " network.packet_line=packet_channel",
    "node": "node.machine_facts=diagnostics",
    "node.bootstrap": "node.founding=__init__ node.founding.answers node.founding.asking"
    " node.founding.candidate=empty_node node.founding.initializing"
    " node.founding.probes node.founding.seeking node.founding.waiting",
    "node.directory": "node.adding node.address_file node.copies node.formatting node.identity"
    " node.removal node.run_file",
    "node.local_cluster": "node.local=control node.local_keys node.here=discovery"
    " node.node_files node.free_ports node.moving=port_changes node.toml_text node.kafka_probe"
    " node.catching_up",
    "raft": "raft.thrift=lazy_replication",
    "schemas": "http.schemas.decisions http.schemas.examiner http.schemas.formats"
    " http.schemas.jobs http.schemas.model http.schemas.payloads http.schemas.records"
    " http.schemas.registry http.schemas.store",
    "schemas.avro": "http.schemas.avro=schema",
    "schemas.json": "http.schemas.json_schema=schema",
    "schemas.protobuf": "http.schemas.protobuf=schema",
    "security": "keys curve=handshakes doorkeeper=admission",
    "security.acl": "rights=__init__ rights.model rights.rules rights.guard=authorizer"
    " rights.sets rights.table rights.feed_topics rights.doors=open_listeners"
    " broker.rights.implied acl=__init__ acl.advice acl.authorizer acl.feed_topics acl.grants"
    " acl.implied acl.model acl.open_listeners acl.rules acl.sets acl.table",
    "storage.compaction": "storage.compaction.piles=buckets",
    "storage.recovery": "storage.recovery.judge=assessment",
    "stream": "stream.special=other_sources stream.launch=running stream.views.freshness",
    "stream.admin": "stream.deployments.deploy stream.deployments.reset",
    "stream.common": "stream.runtime.columns stream.by_column=columns stream.columns"
    " stream.runtime.message_keys stream.runtime.reading stream.runtime.listening stream.listening"
    " stream.tables.declared stream.tables.ordering stream.bytecode stream.envelopes"
    " stream.runtime.pool stream.pool",
    "stream.deployments": "stream.layout",
    "stream.operators": "stream.steps stream.join_steps stream.window_steps"
    " stream.runtime.watermarks stream.runtime.time_sources",
    "stream.runtime": "stream.progress=shared_time stream.cycle=commit_cycle"
    " stream.idle=shared_time stream.outgoing=commit_cycle stream.worker stream.task"
    " stream.commit_cycle stream.notices stream.shared_time stream.source_ends stream.stored_order"
    " stream.stores.state_files stream.sinks.table_sinks stream.deployments.fill"
    " stream.runtime.shown=view_progress stream.runtime.own_offsets=state_offsets",
    "stream.sinks": "stream.operators.write_table_step",
    "stream.stores": "stream.questions=state_queries stream.standby=changelog stream.state"
    " stream.sqlite_store stream.changelog stream.state_queries",
    "testing.load": "testing.events testing.lease testing.passing",
    "testing.simulator": "testing.disk testing.faults testing.network testing.node"
    " testing.operations testing.process testing.scheduler testing.watch"
    " testing.simulator.archive=memory_archive",
    "testing.verdicts": "testing.checkers testing.history testing.streams"
    " testing.transactions=__init__ testing.transactions.anomalies"
    " testing.transactions.checks=transactions testing.transactions.history=transaction_history",
    "wire": "stream.codec=values",
    "wire.messages": "wire.messages.rights=acls wire.messages.later=delayed"
    " wire.messages.founding=bootstrap",
    "wire.models": "wire.models.misfit=mismatch",
}

# Tools for developers, which only the source repository has.
IN_THE_REPOSITORY = {
    "aegis_cluster.bench.tables": "tools.benchmarks.live_tables",
    "aegis_cluster.testing.mariadb_server": "chaos.servers.mariadb_server",
    "aegis_cluster.testing.mysql_server": "chaos.servers.mysql_server",
    "aegis_cluster.testing.simulator.growth": "chaos.new_nodes",
}


def _moved() -> dict[str, str]:
    moved = {}
    for package, modules in PACKAGES.items():
        for module in modules.split():
            old, _, name = module.partition("=")
            new = f"aegis_cluster.{package}.{name or old.rpartition('.')[2]}"
            moved[f"aegis_cluster.{old}"] = new.removesuffix(".__init__")
    return moved


MOVED = _moved() | IN_THE_REPOSITORY


class _OldPaths:
    """A finder and loader. It has no base classes, because importing these takes too long."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        loader: Any = self
        return ModuleSpec(name, loader) if name in MOVED else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(MOVED[spec.name])
        spec.loader_state = module.__spec__
        return module

    def get_code(self, name: str) -> CodeType | None:
        """Let `python -m` run an old path. A parent of an earlier release starts children so."""
        from importlib.util import find_spec

        spec: Any = find_spec(MOVED[name])
        code: CodeType | None = spec.loader.get_code(spec.name)
        return code

    def exec_module(self, module: ModuleType) -> None:
        """Give the module its own spec back, which the import system has replaced. The module
        itself has already run."""
        spec = module.__spec__
        if spec is not None and spec.name in MOVED:
            module.__spec__ = spec.loader_state


def serve_old_paths() -> None:
    """Install the finder before all others. Otherwise modules in a folder that has moved would be
    loaded twice."""
    sys.meta_path.insert(0, _OldPaths())
