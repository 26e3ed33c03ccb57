"""Tasks as plain messages, with their results in an event store, as release 0.4 has them.

It serves what that release has enqueued, and clusters that are not finalized at 0.5 yet, which
cannot store tasks. Other clusters never get its topics.
"""
