"""The table of public calls that take an object or a function of the application.

`objects.py` and `functions.py` add its rows. A row names the calls that it covers, and has a *case*
that makes such a call and returns what came of it. `test_table.py` tries each row in every way.
"""

from collections import defaultdict
from typing import NamedTuple


class Row(NamedTuple):
    calls: list
    case: object
    options: dict


ROWS = defaultdict(list)
"""By kind."""


def row(kind, calls, **options):
    def add(case):
        ROWS[kind].append(Row(calls.split(), case, options))
        return case

    return add


EXEMPT = {
    "It only holds a value, as a list does. The call that takes it fixes the value.": """
        Event Event.caused_by LeasedEvent.caused_by
        Message Outgoing
    """,
    "This package creates it, as a result or as the argument of a function.": """
        ChangeEvent ChangeSubscription ChangeTransaction Channel ConnectorState ConsumerGroup
        DeadLetter DebeziumPublisher Delete Difference EventConsumer EventSubscription FoundMessage
        Freshness GroupDescription GroupedTable Insert Lease LeasedEvent LeasedEvent.of
        LeasedEvent.on LeasedMessage MemberDescription MessageBatch Mirror Offset Operation
        OutboxRouter ParkedMessage Pending PersistentSubscription Plan Producer ReceivedMessage
        Record Reset Running State Stream StreamingEngine Subscriber SubscriptionDescription
        TableComparison EngineStats BlockingTaskHandle TaskFunction TaskHandle
        Task TaskStatus TopicDescription Topology Transaction TransactionDescription Truncate Update
        VerifyReport DelayedMessage Window World BlockingTaskJob Step TaskJob TaskStep
    """,
    "Its function runs only at a deployment; see tests/stream/test_edited_functions.py.": """
        Stream.to_table
    """,
    "Only this package calls it.": """
        *.add_at Collect.add Collect.remove Collect.result First.add First.remove First.result
        Last.add Last.remove Last.result ReplayedLetters
        *Source.confirm *Source.open *Source.probe *Source.room_after
        *Target.ask *Target.begin *Target.bound *Target.delete_equal *Target.empty *Target.execute
        *Target.pieces *Target.prepare *Target.present *Target.query *Target.rehearse *Target.row
        *Target.stored *Target.switch *Target.unfit_column *Target.write Target
        SQLiteTarget.change_key *Source.without_keys
        Avg.add Avg.remove Avg.result Count.add Count.remove Count.result Max.add Max.remove
        Max.result Min.add Min.remove Min.result Reduce.add Reduce.remove Reduce.result Sum.add
        Sum.remove Sum.result CDCConfig.masked CDCConfig.seen DatabaseSink.write EventStore.decode
        OutboxConfig.is_of OutboxConfig.message
        PersistentSubscription.is_cancelled PersistentSubscription.note_progress
        ProcessorSettings.of Schedule.enqueue Schedule.refusal_as_new Topology.behind
        PersistentSubscription.release
        Topology.carries_rows Topology.fed_by Topology.repartition_topic Topology.view_topic
    """,
    "It is not async, uses its argument before it returns, and keeps nothing of it.": """
        Background.running Checkpoint.only KafkaHeaders.get ProjectionRunner.query Sandbox.advance
        Sandbox.run_until_idle Scheduler.running Subscriber.pause Subscriber.resume
        TopologyTestDriver.query TopologyTestDriver.range process_span remove_job_hook simulated
        OutboxTask StreamingEngine.task TaskFunction.enqueue_blocking TaskFunction.handle_blocking
        TaskFunction.outbox_task release_column BlockingTaskHandle.signal Step.enqueue Step.publish
        Sandbox.run_with_crashes *TaskJob.join *TaskJob.sleep *TaskJob.spawn *TaskJob.wait_for
        *TaskJob.continue_with
        MySQLSource.check PostgresSource.check SQLiteSource.check planners_of ProcessorSettings
    """,
    "It passes its arguments to the call of `LeasedMessage`, or runs parts as `advance` does.": """
        *TaskJob.ack *TaskJob.progress Sandbox.run_with_crashes_async
    """,
    "It takes only a function, and `Worker`'s handler calls that; see test_task_queue.py.": """
        TaskQueue.task TaskQueue.workflow
    """,
    "Its argument is a class, a coroutine, a service, or a message that stands for a position.": """
        ChangeSubscription.ack Sandbox.advance_async Sandbox.run_until_idle_async
        StreamingEngine.register_schema Subscriber.ack Subscriber.nack World.run World.start
        instrument AggregateSnapshots events TaskFunction.handle TaskFunction.using TaskQueue
    """,
}
"""The calls that need no row, by the reason. `*` stands for any class."""
