"""The states and results of tasks; see docs/internals/design/tasks.md.

A task is a message of a queue, so its state is mostly that of the queue. What else is known of it
are *facts*, which are committed in the same frames as the queue's commands.

- `ledger`: the recent facts of a topic, its unique names and cancellations, on every replica.
- `desk`: decides for one ledger. `outcomes`: turns the ends of deliveries into facts.
- `views`: says what state a task has. `watchers`: the clients that wait for one.
- `filing`: moves facts to disk, and finds them there. `passing`: moves a ledger to its queue.
- `values`: what programs store under their own IDs. `hosts`: the queue, as a desk sees it.
- `requests`: checks and routes requests.
"""
