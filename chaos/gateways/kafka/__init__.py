"""Workloads of Kafka's clients: programs that use aiokafka, and `requests` for what it never asks.

Our own client reads what is stored in the end, so a gateway is never its own witness.
"""
