"""Kafka's share groups (KIP-932), on persistent subscriptions.

For each of its topics, a group has the subscription of its own name: its *queue*. The gateway of a
partition's leader is a consumer of that queue for each member, and passes on what the member says.

- `membership`: heartbeats; the protocol is `groups.share`. `configs`: those of groups.
- `queues`: finds, creates and deletes queues. `offsets`: describes and moves their positions.
- `fetch`: the requests of `sessions`. `acquiring` gets records for one: `scanning` finds them,
  `holder` locks and settles them, and `loading` reads their batches.

A member must never learn of a lock whose record is not in the same response: it would take the
offset for a gap, and acknowledge it.
"""
