# A web service that is built, with PostgreSQL and Redis.
services:
  web:
    build: web
    environment: ["GREETING=${GREETING:-hello}"]
    ports: ["8001:80"]
    stop_signal: SIGKILL
    depends_on: { db: { condition: service_healthy }, cache: { condition: service_started } }
    deploy: { placement: { constraints: [node.hostname != n1] } }
    x-synod: { hosts: [visits.example] }
  db:
    image: 127.0.0.1:5000/postgres:15
    volumes: [data:/var/lib/postgresql/data]
    healthcheck: { test: pg_isready -h 127.0.0.1 -U postgres, interval: 2s, retries: 100 }
    deploy: { placement: { constraints: [node.hostname == n1] } }
  cache:
    image: 127.0.0.1:5000/redis:7
    command: redis-server --protected-mode no --save ""
    deploy: { placement: { constraints: [node.hostname == n1] } }
volumes:
  data:
