"""Imports topics from Apache Kafka with their offsets; see docs/internals/design/kafka.md.

The *source* is the Kafka cluster. A topic is *importing* from its creation here until its
*cutover*, which compares both sides, copies the groups, and opens it to writers.
"""
