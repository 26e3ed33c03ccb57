"""Idempotent and transactional producers, with one state for Kafka clients and our own.

A transactional id, a producer id and an epoch mean the same to Kafka clients as to our
coordinators, so they pass through as they are, and a gateway remembers nothing about a transaction.
One thing differs: Kafka's producers may keep their epoch over many transactions. The coordinator
numbers these from 1, and this *serial* distinguishes them in markers (`wire.markers`). Clients
never see it. In Kafka's second protocol (KIP-890), a write adds its own partition and each end
raises the epoch. A producer shows which one it speaks only by the version of each request.

- `producers`: gives out producer ids and epochs.
- `first_batches`: keeps the order of a producer's batches when one of them fails.
- `steps`: adds partitions and groups to a transaction, and ends it.
- `queries`: describes and lists transactions.
- `partitions`: an administrator's requests to partitions, for their producers or to delete records.

Offsets are committed within a transaction in two steps. `steps.open_serial` returns the serial, or
raises the reason for a refusal. Then the group's coordinator gets producer id, epoch and serial,
passes them to `Coordinator.accepts`, and keeps the offsets pending under producer id and epoch, as
for any other transaction.
"""
