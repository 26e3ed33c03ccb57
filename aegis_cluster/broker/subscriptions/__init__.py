"""Persistent subscriptions, which distribute single messages of a topic to competing consumers.

The state of each subscription is kept in one partition of the internal topic `__subscriptions`,
whose leader coordinates it. Consumers report which messages the topic has, poll for messages and
acknowledge them. The coordinator decides which consumer may handle which message, and for how long.

- `commands`: the records of the log. `table`, `subscription`, `progress`: the state that they build
  up, the same on every replica. `ranges`, `parking`: parts of that state.
- `queues`: the order in which messages are delivered. `dispatcher`: the current locks and their
  deadlines, which each coordinator keeps in memory. `settling`: handles acknowledgements.
- `task_dispatcher`, `turns`, `packed_queue`, `allowance`: the same with priorities and limits.
  `key_ids`: keeps the limits of keys with the same hash apart.
- `repairs`: replays, dismissals and purges, which `replaying` and `purging` decide.
- `tasks`: the states and results of tasks.
- `losses`: counts what retention has removed too early. `offers`: the polls of gateways.
- `spilling`: moves messages with long delays to disk.
- `live`: loads subscriptions, and serves their consumers. `consumers`: whether they are alive.
- `coordinator`: creates, resets and deletes subscriptions. `requests`: checks and routes requests.

The coordinator never reads messages. Consumers report which offsets exist, with a hash of each key
if the order depends on keys. They read the messages that they get from the topic's leaders.

The coordinator must never deliver an acknowledged message again, deliver a message before its
delivery count is durable, or accept an acknowledgement from a consumer that has lost its lock.
"""
