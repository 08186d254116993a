name: shop
x-service: &service
  image: busybox:1
  pull_policy: never
  restart: always
  mem_reservation: 16m
  stop_signal: SIGKILL
  entrypoint: [/bin/busybox, sh, /shop.sh]
  configs: [{ source: program, target: /shop.sh }]
  deploy: { update_config: { monitor: 1s } }
services:
  web:
    <<: *service
    command: [web]
    environment: { GREETING: Welcome, PRICE_LIST: "${PRICE_LIST:-complete}" }
    secrets: [api_key]
    x-synod: { hosts: [shop.example.test], port: 8000, certificate: auto }
  worker:
    <<: *service
    command: [worker]
    volumes: ["orders:/orders"]
  report:
    <<: *service
    restart: "no"
    deploy: {}
    command: [report]
    x-synod: { schedule: "0 6 * * *" }
configs:
  program: { file: ./shop.sh }
secrets:
  api_key: { external: true }
volumes:
  orders:
