"""Small helpers for all other packages: arguments, options, names and quantities.

`text` has those for messages and logs, and `concurrency` those for asyncio's tasks.
"""
