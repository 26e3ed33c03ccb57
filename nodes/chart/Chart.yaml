apiVersion: v2
name: aegis-cluster
description: A Kafka-compatible streaming platform with task queues, an event store, CDC and stream processing.
type: application
version: 0.8.0-dev0
appVersion: 0.8.0.dev0
kubeVersion: ">=1.28.0-0"
keywords: [kafka, streaming, queue, raft]
