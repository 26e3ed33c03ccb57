"""Runs workflows: tasks with durable steps; see docs/internals/design/workflows.md.

- `run`: the state machine that answers the `calls` of a workflow, one event at a time. It takes
  them from the `history`, and then from its `agenda`. `upgrades` reads the entries of release 0.7.
- `attempt`: stores what a run decides, starts its steps, and suspends it.
- `event_loop`: runs an async workflow on the clock of its history.
- `failures`: stores and rebuilds the errors of steps. `outputs`: what a step sends.
"""
