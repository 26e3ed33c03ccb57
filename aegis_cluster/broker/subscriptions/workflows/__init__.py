"""Workflows: tasks with durable steps; see docs/internals/design/tasks.md#workflows.

Without I/O:

- `table`: the workflows and the mail of a topic, on every replica.
- `machine`: decides on histories, signals and children, on top of the state machine of tasks.
- `suspending`, `dispatching`: take waiting workflows out of their queue, and back.
- `agenda`: what is due when.

With I/O:

- `keeper`: works off the agenda. `mail`: sends notes. `requests`: checks and routes requests.
"""
