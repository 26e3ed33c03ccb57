"""Compares a cluster with Apache Kafka and NATS JetStream: `./tools/bench --peers`.

Three nodes of one system run at a time, and one Python client measures the same `rows` with each.
`system` says what a system must offer; `kafka`, `nats` and `ours` are the three. `ratios` runs
two of them at once.
"""
