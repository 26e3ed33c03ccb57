"""Counts the work from a request to its reply. Counts repeat on a machine whose times do not.

`hooks` prepares the client and the shards, and `measure` sends the requests of `waiting`: once at
full speed to count events, and once under valgrind to count instructions.
"""
