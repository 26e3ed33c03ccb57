"""Compares views with their source's own answers, while the source is written to.

`verification` pauses the change feed at the commit of a snapshot, and reads the `stored` rows
there. `comparison` finds the rows that differ, and `ties` leaves out those that the query leaves
open. `runtime.view_verification` does this once for each translated view.
"""
