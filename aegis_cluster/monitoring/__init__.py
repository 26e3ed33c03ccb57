"""One view of everything that consumes, for the metrics, the dashboard, `explain` and `status`.

`consumer_collector` builds an `ObservedConsumer` from what the cluster knows (offsets, members,
queues, schedules) and what consumers report (`client.reporter`). `states` summarizes each, and
`causes` explains one. A lag is always measured from outside, so it keeps growing when a consumer is
dead.

It must never show something unknown as zero, or as running.
"""
