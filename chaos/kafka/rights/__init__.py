"""Every request by users with no right, the exact rights and all others, on any broker.

- `samples`: requests of each kind. `table`: makes users from what these declare, and plays them.
- `login`: connects as a user.
"""
