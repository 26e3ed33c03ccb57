"""Tasks as plain messages, with their results in an event store, as release 0.4 has them.

It serves what that release has enqueued. Other clusters never get its topics.
"""
