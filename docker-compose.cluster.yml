# Three nodes with one secret, which Compose reads from .env:
#   echo "AEGIS_SECRET=$(openssl rand -hex 24)" >> .env
#   docker compose -f docker-compose.cluster.yml up --build --detach
#   docker compose -f docker-compose.cluster.yml run --rm client cluster init
# Any other command runs as the client, too. With AEGIS_KAFKA=yes, the nodes are brokers for Kafka's
# clients at 127.0.0.1:9092 to 9094, without a login.

x-node: &node
  image: aegis-cluster
  pull_policy: never # node-1 builds it, once for all services
  init: true
  restart: unless-stopped
  stop_grace_period: 20s
  command: ["node", "run"]
  healthcheck:
    test: ["CMD", "aegis", "node", "health"]
    interval: 30s
    timeout: 30s
    retries: 3
    start_period: 30s

x-settings: &settings
  AEGIS_PEERS: node-1,node-2,node-3
  AEGIS_SECRET: ${AEGIS_SECRET:?put a secret of 16 or more characters into .env}
  AEGIS_DATA: /var/lib/aegis/data
  AEGIS_KAFKA: ${AEGIS_KAFKA:+0.0.0.0:9092}
  AEGIS_INSECURE: ${AEGIS_KAFKA:+true} # Kafka's clients need no login; ours still need a key

services:
  node-1:
    <<: *node
    build:
      context: .
      dockerfile: nodes/Dockerfile
      args: [AEGIS_COMPILE]
    hostname: node-1
    environment:
      <<: *settings
      AEGIS_KAFKA_LISTENERS: ${AEGIS_KAFKA:+[{name="host",address="0.0.0.0:19092",advertised="127.0.0.1:9092"}]}
    ports: ["127.0.0.1:${AEGIS_KAFKA:+9092}:19092"]
    volumes: ["node-1:/var/lib/aegis"]

  node-2:
    <<: *node
    hostname: node-2
    environment:
      <<: *settings
      AEGIS_KAFKA_LISTENERS: ${AEGIS_KAFKA:+[{name="host",address="0.0.0.0:19092",advertised="127.0.0.1:9093"}]}
    ports: ["127.0.0.1:${AEGIS_KAFKA:+9093}:19092"]
    volumes: ["node-2:/var/lib/aegis"]

  node-3:
    <<: *node
    hostname: node-3
    environment:
      <<: *settings
      AEGIS_KAFKA_LISTENERS: ${AEGIS_KAFKA:+[{name="host",address="0.0.0.0:19092",advertised="127.0.0.1:9094"}]}
    ports: ["127.0.0.1:${AEGIS_KAFKA:+9094}:19092"]
    volumes: ["node-3:/var/lib/aegis"]

  client:
    image: aegis-cluster
    pull_policy: never
    init: true
    profiles: ["client"]
    environment:
      AEGIS_PEERS: node-1,node-2,node-3
      AEGIS_SECRET: ${AEGIS_SECRET:-}
    command: ["cluster", "status"]

volumes:
  node-1:
  node-2:
  node-3:
