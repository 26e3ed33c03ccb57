"""Consumer groups of Kafka clients, with one state for them and our own.

The gateway of the coordinator's node runs a group's protocol. Before it answers, it stores the
members in the group's log (`wire.messages.hosted`), where commits are checked against them. So
another gateway can go on with the same members and generation.

- `classic`, `consumer`: the two protocols, as plain objects. `protocol`: what they have in common.
  `share`: the second one for share groups. `patterns`: regular expressions in subscriptions.
- `host`: runs such an object, and stores its changes. `topics`: the topics that groups can follow.
- `membership`, `offsets`, `queries`: answer the requests.

A gateway must never send a member something that the next gateway would not know.
"""
