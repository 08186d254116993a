# A web service at http://127.0.0.1:8001 that takes orders, a worker that ships them, and PostgreSQL
# with a streaming standby. For a database that fails over by itself, see failover.yaml.
x-app: &app
  build: app
  restart: always
  environment:
    PGHOST: db
    PGUSER: postgres
    PGPASSWORD: ${POSTGRES_PASSWORD:?}
  depends_on:
    db: { condition: service_healthy }

x-postgres: &postgres
  image: postgres:17
  restart: always
  healthcheck: { test: pg_isready -h 127.0.0.1 -U postgres, interval: 3s, start_period: 5m }

services:
  web:
    <<: *app
    command: [python3, shop.py, web]
    ports: ["8001:8000"]

  worker:
    <<: *app
    command: [python3, shop.py, worker]

  db:
    <<: *postgres
    # A standby that has been away can catch up on this much WAL.
    command: postgres -c hba_file=/etc/pg_hba.conf -c wal_keep_size=1GB
    environment:
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?}
    volumes: ["db:/var/lib/postgresql/data", "./pg_hba.conf:/etc/pg_hba.conf:ro"]

  standby:
    <<: *postgres
    entrypoint: [sh, /standby.sh]
    environment:
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?}
    volumes: ["standby:/var/lib/postgresql/data", "./standby.sh:/standby.sh:ro"]
    depends_on:
      db: { condition: service_healthy }

volumes:
  db:
  standby:
