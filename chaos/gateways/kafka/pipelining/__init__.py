"""Producers with five requests in flight, which aiokafka never has.

- `producer`: sends and recovers as librdkafka or Java does.
- `workload`: runs such producers, and checks what is stored and how soon they go on.
"""
