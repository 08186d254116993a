# The reference application. `images.py` builds its images, and `provider.py` serves PROVIDER_URL.
name: shop

x-service: &service
  pull_policy: never
  restart: unless-stopped

x-app: &app
  <<: *service
  image: reference/app:1
  environment: &environment
    RELEASE: ${RELEASE:-1}
    SCHEMA: ${SCHEMA:-2}
    DB_HOST: db
    DB_PASSWORD: &password not-a-secret
    REDIS_HOST: redis
    PROVIDER_URL: ${PROVIDER_URL:?the address of provider.py}
  depends_on:
    migrate: { condition: service_completed_successfully }
    redis: { condition: service_healthy }

# The limits leave time for an emulated machine.
x-check: &check
  interval: 2s
  timeout: 30s
  start_period: 10m

services:
  nginx:
    <<: *service
    image: reference/nginx:1
    ports: ["${HTTP_PORT:-8080}:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro", "uploads:/srv/media:ro"]
    depends_on:
      # nginx resolves `web` only when it starts.
      web: { condition: service_healthy, restart: true }

  web:
    <<: *app
    command: >-
      python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 --timeout 300
      "django.core.wsgi:get_wsgi_application()"
    environment:
      <<: *environment
      SYNOD_BACKUP_DUMP: tar -c -C /uploads .
      SYNOD_BACKUP_RESTORE: rm -rf /uploads/* && tar -x -C /uploads
    volumes: ["uploads:/uploads"]
    mem_limit: 512m
    cpus: 1.5
    pids_limit: 200
    healthcheck:
      <<: *check
      test: [CMD, wget, -qO-, "http://127.0.0.1:8000/up"]

  worker:
    <<: *app
    command: >-
      python3 -m celery --app orders.tasks worker --pool solo --loglevel warning
      --without-gossip --without-mingle --without-heartbeat

  migrate:
    <<: *app
    command: python3 -m django migrate orders 000${SCHEMA:-2}
    restart: "no"
    depends_on:
      db: { condition: service_healthy }

  db:
    <<: *service
    image: reference/postgres:1
    environment:
      POSTGRES_PASSWORD: *password
      SYNOD_BACKUP_DUMP: >-
        pg_dumpall -U postgres --roles-only
        | sed "s/^CREATE ROLE .*/DO 'BEGIN & EXCEPTION WHEN duplicate_object THEN END';/"
        && pg_dump -U postgres --clean --if-exists postgres
      SYNOD_BACKUP_RESTORE: psql -U postgres -v ON_ERROR_STOP=1 -1 postgres
    volumes: ["db:/var/lib/postgresql/data"]
    mem_limit: 768m
    healthcheck:
      <<: *check
      test: [CMD, pg_isready, --host=127.0.0.1, --username=postgres]

  redis:
    <<: *service
    image: reference/redis:1
    command: redis-server --appendonly yes --protected-mode no
    volumes: ["queue:/data"]
    healthcheck:
      <<: *check
      test: [CMD, redis-cli, ping]

volumes:
  db:
  queue:
  uploads:
