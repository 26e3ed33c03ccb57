"""The commands that move topics in from Kafka."""
