x-rabbit: &rabbit
  image: rabbitmq:3
  pull_policy: never
  restart: always
  environment:
    RABBITMQ_ERLANG_COOKIE: not-a-secret
    RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: +S 1:1
  configs: [{ source: rabbitmq, target: /etc/rabbitmq/rabbitmq.conf }]
  healthcheck:
    test: rabbitmq-diagnostics -q ping
    interval: 30s
    timeout: 30s
    start_period: 3m

services:
  rabbit1:
    <<: *rabbit
    hostname: rabbit1
    volumes: ["rabbit1:/var/lib/rabbitmq"]

  rabbit2:
    <<: *rabbit
    hostname: rabbit2
    volumes: ["rabbit2:/var/lib/rabbitmq"]
    depends_on:
      rabbit1: { condition: service_healthy }

  web:
    image: clients:1
    pull_policy: never
    restart: always
    init: true
    command: python3 /front.py rabbitmq
    environment:
      RELEASE: ${RELEASE:-1}
    volumes: ["../front.py:/front.py:ro"]
    depends_on: [rabbit1, rabbit2]
    x-synod: { hosts: [queue.example] }

configs:
  rabbitmq:
    content: |
      loopback_users = none
      log.console.level = warning
      cluster_partition_handling = autoheal
      cluster_formation.peer_discovery_backend = classic_config
      cluster_formation.classic_config.nodes.1 = rabbit@rabbit1
      cluster_formation.classic_config.nodes.2 = rabbit@rabbit2

volumes:
  rabbit1:
  rabbit2:
