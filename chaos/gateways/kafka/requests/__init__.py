"""Conversations in Kafka's protocol, of which every answer is known in advance.

aiokafka speaks old versions, waits for each write, and never asks for what has to be refused. Other
clients and zombies do, so these requests are made one by one.
"""
