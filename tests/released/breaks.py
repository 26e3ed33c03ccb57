"""Where today's program differs on purpose from the manual of the previous release.

Each entry is the beginning of a finding of `test_public` or `test_defaults`, and has its upgrade
step in the changelog.
"""

BREAKS = (
    # Streams, edits and plans
    "aegis stream plan",
    "stream plan ",
    "aegis event project --on-edit",
    "aegis event project: --on-edit",
    "aegis_cluster.event.AggregateRoot.snapshot_on_edit",
    "aegis_cluster.event.EventConsumer: arguments by place",
    "aegis_cluster.event.EventConsumer on_edit",
    "aegis_cluster.cdc.CDCConfig on_edit",
    *(
        f"aegis_cluster.{module}.{finding}"
        for module in ("event", "sync")
        for finding in (
            "EventStore.persistent_subscription on_edit",
            "ProjectionRunner on_edit",
            "ProjectionRunner strict_upcasters",
            "ProjectionRunner: strict_upcasters",
        )
    ),
    "aegis_cluster.stream.ProcessorSettings on_edit",
    "aegis_cluster.stream.settings.ProcessorSettings on_edit",
    "aegis_cluster.stream.Stream.join grace",
    "aegis_cluster.stream.Stream.window grace",
    "aegis_cluster.stream.Stream.key_by equal_numbers",
    "aegis_cluster.stream.Stream.key_by: equal_numbers",
    "aegis_cluster.stream.WindowedStream: ",
    "aegis stream run --keep-windows-open",
    "aegis stream run: --keep-windows-open",
    "aegis_cluster.stream.running.Running.finish close_windows",
    "aegis_cluster.sync.Running.finish close_windows",
    "aegis_cluster.stream.ProcessorSettings idle_timeout",
    "aegis_cluster.stream.settings.ProcessorSettings idle_timeout",
    # Capture, views and events
    "aegis_cluster.cdc.CDCConfig.group_id",
    "aegis_cluster.cdc.CDCConfig group_id",
    "aegis_cluster.cdc.CDCConfig: group_id",
    "aegis_cluster.cdc.CDCConfig: arguments by place",
    # Older releases
    "aegis_cluster.cdc.PostgresTarget.place ",
    "aegis_cluster.cdc.SQLiteTarget.place ",
    "aegis subscription",
    "subscription ",
    "cluster recover --dry-run --json.json.finalizes",
    "partition recover pair/0 pair/1 pair/2 --dry-run --json.json.finalizes",
    # Messages, queues and tasks
    "aegis_cluster.PersistentConfig: arguments by place",
    *(
        f"aegis_cluster.PersistentConfig{separator}{option}"
        for separator in ". "
        for option in ("keep_unfinished", "lost", "on_mismatch", "skip_cancelled")
    ),
    "[node] kafka_partitions: 4",
    "[streaming.kafka] partitions: 4",
    "[streaming.consumer] auto_commit",
    "aegis kafka up --partitions: 4",
    "aegis_cluster.testing.kafka_options.KafkaOptions partitions: 4",
    "aegis consume --from: latest",
    "aegis_cluster.SubscribeConfig start",
    "aegis queue update --keep-unfinished",
    "aegis queue update --no-keep-unfinished",
    "GET /ui/api/queues/jobs/workers.json.config.keep_unfinished",
    "queue describe mails mailers --json.json.keep_unfinished",
    "queue update mails mailers --max-deliveries 7 --json.json.keep_unfinished",
    ".OpenAPI Tasks.properties.expires_seconds",
    "GET /ui/api/consumers.json.consumers[].tasks.expires_seconds",
    "cluster status --all --partitions --json.json.consumers[].tasks.expires_seconds",
    "consumer list --json.json[].tasks.expires_seconds",
    "explain queue jobs/workers --watch 10ms --json.json.consumer.tasks.expires_seconds",
    # Workflows; only a worker makes these objects
    "aegis_cluster.BlockingTaskJob: arguments by place",
    "aegis_cluster.TaskJob: arguments by place",
    # Security and operation
    "aegis task functions --count",
    ".OpenAPI TaskFunctions.properties.per_state",
    ".OpenAPI TaskFunctions.required.per_state",
    "aegis acl disable",
    "acl disable ",
    "aegis cluster replicate",
    "cluster replicate ",
    "aegis cluster recover --skip-offsets",
    "aegis partition recover --skip-offsets",
    # Projects, files and commands
    *(
        f"{program}{command}"
        for program in ("aegis ", "")
        for command in (
            "stream delete",
            "schedule delete",
            "explain subscription",
            "queue parked",
            "later",
        )
    ),
    "aegis stream run --workers",
    *(
        f"aegis view plan --{name}"
        for name in (
            "into",
            "replace",
            "timeout",
            "bootstrap",
            "client-key",
            "server-key",
            "secret",
        )
    ),
    "aegis_cluster.WaitingCount",
    "aegis_cluster.WaitingMessage",
    *(
        f"aegis_cluster.{module}{method}"
        for module in ("", "sync.")
        for method in (
            "Channel.list_waiting",
            "LazyEngine.count_waiting",
            "LazyEngine.list_waiting",
            "StreamingEngine.count_waiting",
            "StreamingEngine.list_waiting",
        )
    ),
    *(
        f"aegis_cluster.{method}"
        for method in """
            PersistentSubscription.name_handler sync.PersistentSubscription.name_handler
            TaskFunction.message_for TaskFunction.plan_child TaskQueue.provide
            TaskQueue.sending_engine cdc.Mirror.is_entered event.EventStore.decode_all
            event.EventStore.partition_by event.EventStore.settings_events
        """.split()  # noqa: SIM905
    ),
    *(
        f"aegis_cluster.{owner}.planners"
        for owner in """
            PersistentSubscription Schedule TaskQueue Worker stream.StreamProcessor
            cdc.CDCEngine cdc.ChangeSubscription cdc.DebeziumPublisher cdc.Mirror cdc.OutboxRouter
            event.AggregateSnapshots event.EventConsumer event.ProjectionRunner
            sync.CDCEngine sync.ChangeSubscription sync.DebeziumPublisher sync.Mirror
            sync.OutboxRouter sync.PersistentSubscription sync.StreamProcessor sync.Worker
        """.split()  # noqa: SIM905
    ),
    # Imports
    "aegis kafka import --compression: none",
    "aegis kafka cutover --compression: none",
)


def unplanned(findings) -> list[str]:
    return [finding for finding in findings if not finding.startswith(BREAKS)]
