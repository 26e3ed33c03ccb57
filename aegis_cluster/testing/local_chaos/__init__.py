"""Chaos tests of a user's local cluster, for `aegis cluster chaos`.

`schedule` draws the faults from a seed, and `injector` causes them in a separate process.
`workload` writes and reads a scratch topic, and passes its history to the simulator's checks.
`run` connects them, and reports a timeline.
"""
