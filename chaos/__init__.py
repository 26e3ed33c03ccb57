"""Programs that look for failures of the system; `aegis_cluster.testing` has their parts.

`soak` runs one seed after another, each with a row of the table in `workloads`.
"""
