"""The states and results of tasks; see docs/internals/design/tasks.md.

A task is a message of a queue, so its state is mostly that of the queue. What else is known of it
are its *records* (`wire.task_records`), which are stored as *rows*, in the same frames as the
queue's commands.

Without I/O:

- `machine`: the state machine that decides everything about a task's life. `effects`: its results.
- `table`: a topic's recent rows, its `claims` on unique names and its cancellations, on every
  replica. `lookup`: the rows of some tasks, from the table and from disk.
- `deliveries`: the queue as the machine sees it. `listing`: where tasks in a state can be.
- `succession`: lets a renamed queue go on. `values`: what programs store under their own IDs.

With I/O:

- `manager`: a table in use, for whose machine `live` writes. `watchers`: the clients that wait.
- `store`: flushes rows to disk, and looks them up. `transfer`: moves a table to its queue.
- `run_counts`: the attempts and run times of each function.
- `sweep`: notices what has happened to messages elsewhere. `requests`: checks and routes requests.
"""
