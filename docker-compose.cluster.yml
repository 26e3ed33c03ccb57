# Three nodes with one secret, which Compose reads from .env:
#   echo "AEGIS_SECRET=$(openssl rand -hex 24)" >> .env
#   docker compose -f docker-compose.cluster.yml up --build --detach
#   docker compose -f docker-compose.cluster.yml run --rm client cluster init
# Any other command runs as the client, too. Programs on this host need a credential, and
#   AEGIS_BOOTSTRAP=node-1@127.0.0.1:17101,node-2@127.0.0.1:17201,node-3@127.0.0.1:17301
# With AEGIS_KAFKA=yes, the nodes are brokers for Kafka's clients at 127.0.0.1:9092 to 9094, without
# a login.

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
  AEGIS_KAFKA: 0.0.0.0:9092
  AEGIS_KAFKA_ENABLED: ${AEGIS_KAFKA:-false}
  AEGIS_INSECURE: ${AEGIS_KAFKA:-false} # Kafka's clients need no TLS; ours still need a key
  AEGIS_WITHOUT_LOGIN: kafka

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
      AEGIS_KAFKA_LISTENERS: '[{name="host",address="0.0.0.0:19092",advertised="127.0.0.1:9092"}]'
    ports: ["127.0.0.1:${AEGIS_KAFKA:+9092}:19092", "127.0.0.1:17101-17102:7101-7102"]
    volumes: ["node-1:/var/lib/aegis", "backups:/backups:ro"] # for a restore

  node-2:
    <<: *node
    hostname: node-2
    environment:
      <<: *settings
      AEGIS_KAFKA_LISTENERS: '[{name="host",address="0.0.0.0:19092",advertised="127.0.0.1:9093"}]'
    ports: ["127.0.0.1:${AEGIS_KAFKA:+9093}:19092", "127.0.0.1:17201-17202:7101-7102"]
    volumes: ["node-2:/var/lib/aegis"]

  node-3:
    <<: *node
    hostname: node-3
    environment:
      <<: *settings
      AEGIS_KAFKA_LISTENERS: '[{name="host",address="0.0.0.0:19092",advertised="127.0.0.1:9094"}]'
    ports: ["127.0.0.1:${AEGIS_KAFKA:+9094}:19092", "127.0.0.1:17301-17302:7101-7102"]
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
    working_dir: /backups # so that a relative path is on the volume too
    volumes: ["backups:/backups"]

volumes:
  node-1:
  node-2:
  node-3:
  backups:
