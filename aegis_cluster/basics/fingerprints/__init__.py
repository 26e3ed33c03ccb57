"""Fingerprints of an application's functions, by which every part with state notices an edit.

- `walker`: computes a fingerprint from the functions and the values that they use.
- `source`: finds the syntax tree of a function.
- `pruning`: removes from that tree what changes no result.
- `syntax`: describes the rest, in the same way for all versions of Python.
- `bytecode`: describes a function that has no source.
- `members`: looks into objects, classes and modules without running their code.
- `upgrades`: the fingerprints that earlier releases have stored.
"""
