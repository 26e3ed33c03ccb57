"""Periodic jobs: messages that are published by a cron expression or at an interval.

- `ticks`: computes the times, and decides which are due. `store`: the state in the cluster.
- `schedule`: `Schedule`, as an application declares and runs it.

There is no leader. Every process tries to append the next state of a schedule to an event stream,
with the version that it has read, in one transaction with the messages. Only one can succeed, so no
tick (scheduled time) is ever published twice.
"""
