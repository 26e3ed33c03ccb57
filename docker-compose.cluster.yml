# Three nodes with keys:   docker compose -f docker-compose.cluster.yml up --build --detach
# A command as a client:   docker compose -f docker-compose.cluster.yml run --rm client topic list
# As brokers for Kafka's clients, too, at 127.0.0.1:9092 to 9094 and without a login:
#                          AEGIS_KAFKA=yes docker compose -f docker-compose.cluster.yml up --build --detach
#
# Every node makes its own key pair at its first start, in its own volume; only public keys are
# shared. `format` runs first, once for all nodes: it gives empty volumes their identity.

x-node: &node
  image: aegis-cluster
  pull_policy: never # `format` builds it, once for all services
  init: true
  restart: unless-stopped
  stop_grace_period: 20s
  environment:
    AEGIS_ETC: /etc/aegis${AEGIS_KAFKA:+/kafka}
  depends_on:
    format:
      condition: service_completed_successfully

x-health: &health
  interval: 30s
  timeout: 30s
  retries: 3
  start_period: 30s

services:
  format:
    <<: *node
    build:
      context: .
      dockerfile: nodes/Dockerfile
      args: [AEGIS_COMPILE]
    restart: "no"
    depends_on: {}
    command: ["format"]
    volumes:
      - node-1:/var/lib/aegis/node-1
      - node-2:/var/lib/aegis/node-2
      - node-3:/var/lib/aegis/node-3
      - public:/var/lib/aegis/public
      - client:/var/lib/aegis/client

  node-1:
    <<: *node
    hostname: node-1
    command: ["run", "node-1"]
    ports: ["127.0.0.1:${AEGIS_KAFKA:+9092}:19092"]
    healthcheck:
      <<: *health
      test: ["CMD", "aegis-entrypoint", "health", "node-1"]
    volumes:
      - node-1:/var/lib/aegis/node-1
      - public:/var/lib/aegis/public

  node-2:
    <<: *node
    hostname: node-2
    command: ["run", "node-2"]
    ports: ["127.0.0.1:${AEGIS_KAFKA:+9093}:19092"]
    healthcheck:
      <<: *health
      test: ["CMD", "aegis-entrypoint", "health", "node-2"]
    volumes:
      - node-2:/var/lib/aegis/node-2
      - public:/var/lib/aegis/public

  node-3:
    <<: *node
    hostname: node-3
    command: ["run", "node-3"]
    ports: ["127.0.0.1:${AEGIS_KAFKA:+9094}:19092"]
    healthcheck:
      <<: *health
      test: ["CMD", "aegis-entrypoint", "health", "node-3"]
    volumes:
      - node-3:/var/lib/aegis/node-3
      - public:/var/lib/aegis/public

  client:
    <<: *node
    profiles: ["client"]
    restart: "no"
    depends_on: {}
    environment:
      AEGIS_BOOTSTRAP: tcp://node-1:7101,tcp://node-2:7101,tcp://node-3:7101
    command: ["cluster", "status"]
    volumes:
      - public:/var/lib/aegis/public
      - client:/var/lib/aegis/client

volumes:
  node-1:
  node-2:
  node-3:
  public:
  client:
