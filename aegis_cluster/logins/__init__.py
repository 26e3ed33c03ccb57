"""The passwords and tokens with which users log in to the Kafka and HTTP gateways."""
