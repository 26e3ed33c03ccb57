"""The states and results of tasks; see docs/internals/design/tasks.md.

A task is a message of a queue, so its state is mostly that of the queue. What else is known of it
are *rows*, which are committed in the same frames as the queue's commands.

- `table`: the recent rows of a topic, its unique names and cancellations, on every replica.
- `manager`: decides for one table. `outcomes`: turns the ends of deliveries into rows.
- `views`: says what state a task has. `watchers`: the clients that wait for one.
- `store`: moves rows to disk, and finds them there. `transfer`: moves a table to its queue.
- `values`: what programs store under their own IDs. `hosts`: the queue, as a manager sees it.
- `requests`: checks and routes requests.
"""
