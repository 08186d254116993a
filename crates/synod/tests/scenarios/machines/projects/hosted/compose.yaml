services:
  db:
    image: database:1
    volumes: [/srv/hosted:/data]
    healthcheck: { test: [CMD, is-ready], interval: 1s }
  migrate:
    image: registry.example/team/app:1
    command: migrate
    depends_on: { db: { condition: service_healthy } }
  web:
    image: registry.example/team/app:1
    ports: ["80:8080", "443:8443", "514:514/udp"]
    depends_on: { migrate: { condition: service_completed_successfully } }
