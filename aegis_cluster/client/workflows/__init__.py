"""Runs workflows: tasks with durable steps; see docs/internals/design/workflows.md.

- `execution`: the durable calls of one `attempt`, which replay its `history`, and add to it.
- `waiting`: decides when it is suspended. `failures`: stores and rebuilds the errors of steps.
- `outputs`: what a step publishes and enqueues.
"""
