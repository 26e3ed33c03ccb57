"""Faults by which real machines fail by halves, against all kinds of clients at once.

Three nodes with keys run in network namespaces (`network`, `nodes`). One of them gets one fault
after the other (`faults`), while native clients (`clients`) and Kafka's producers work. `run`
requires that nothing is lost or doubled, that no process dies, and that every client goes on while
the fault lasts. `pauses` has the table of how long they waited.

The rule it protects: nothing outside the run is touched. It has namespaces of its own, without a
route to anywhere, and all its processes end with it.
"""
