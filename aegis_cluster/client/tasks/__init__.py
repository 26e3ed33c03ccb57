"""Tasks: messages of a queue with a handle. See docs/internals/design/tasks.md.

- `ids`, `options`, `results`: what a task's ID, its header and its result look like.
- `enqueueing` sends tasks. `task`: the handle. `status` describes a task.
- `listing` lists tasks, from `delayed` and `topic_scan`. `cancelling` ends them, and `failed`
  retries or dismisses one.
- `calls`: the calls to the coordinator that knows the tasks of a topic, with `batcher` and
  `watcher`. `values`: states that a program stores there under its own IDs.
"""
