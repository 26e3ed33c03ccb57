"""Plays random sessions against our gateway and against Apache Kafka, and compares the answers.

    python -m chaos.kafka --seeds 20

`sessions` has what is played, `pair` compares, and `differences` is the table of those that we
mean to have.
"""
