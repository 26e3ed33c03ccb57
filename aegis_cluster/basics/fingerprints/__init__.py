"""Fingerprints of an application's functions, by which snapshots, projections and materialized
tables notice an edit.

- `walker`: computes a fingerprint from the functions and the values that they use.
- `bytecode`: reads the instructions of one function.
- `members`: looks into objects, classes and modules without running their code.
- `legacy`: the digests that releases up to 0.5 have stored.
"""
