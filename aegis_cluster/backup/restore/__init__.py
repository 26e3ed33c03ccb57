"""Makes a new cluster from a backup, or one topic in a running cluster.

`replay` computes the state of each saved log, `endings` ends the open transactions and other work
of the old cluster's clients, `metadata` places the logs on the new nodes, and `replicas` writes
their files. `logs` does this for a whole backup, and `directory` makes the result appear at once or
not at all. `topic` sends the committed records of one topic to a running cluster. `downloads` lets
both resume.
"""
