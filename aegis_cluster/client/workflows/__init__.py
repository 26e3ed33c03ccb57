"""Runs workflows: tasks with durable steps; see docs/internals/design/tasks.md#workflows.

- `replay`: answers the `calls` of a workflow with the events of its `history`, one at a time.
  `upgrades` orders those of release 0.7.
- `run`: decides on new events, in the order of its `agenda`.
- `attempt`: starts the steps of a run, stores its entries in the `journal`, and suspends it.
  `endings` settles its task, and `ancestors` notices a join that can never end.
- `bodies`: runs the code, an async function on the `event_loop` whose clock is its history.
- `failures`: stores and rebuilds the errors of steps. `outputs`: what a step sends, with `keys`.
"""
