"""Removes what a feature has set up: in databases, in the cluster, and in files.

Each module looks at one feature and changes nothing. It adds to a `Removal` what it has found, how
to delete that, and why that may not happen yet. The command shows this plan, and runs it.

The rule: a plan follows from what exists, never from an earlier step. So a removal that was
interrupted can be repeated.
"""
