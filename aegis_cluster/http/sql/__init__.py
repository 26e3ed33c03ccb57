"""`POST /sql`: each query runs in a separate process, which has no key and no link to a node.

`route` limits the queries of a gateway, `process` starts and ends a `worker`, and `reading` answers
what that asks about topics, with the permissions of the query's user. `protocol` has their
messages.
"""
