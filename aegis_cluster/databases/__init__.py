"""Connections to the databases that CDC mirrors, event projections and sinks write to.

Those features keep their own SQL. This package has what they share: addresses, transactions, the
meaning of errors, and the forms of values.

The rule it protects: no setting and no lock of a writer outlives its transaction, since
the next transaction on that connection may be another program's.
"""
