# The reference application for three machines, any one of which may fail. It has no volume but the
# database's: uploads are in the object store, and a queue that is lost starts empty elsewhere.
name: shop

include: [postgres.yaml]

x-app: &app
  image: reference/app-s3:1
  pull_policy: never
  environment:
    SCHEMA: 2
    DB_HOST: db
    DB_PASSWORD: ${POSTGRES_PASSWORD:?}
    REDIS_HOST: redis
    UPLOADS_BUCKET: uploads
    AWS_EC2_METADATA_DISABLED: "true"
    AWS_ACCESS_KEY_ID: ${UPLOADS_KEY:?}
    AWS_SECRET_ACCESS_KEY: ${UPLOADS_SECRET:?}
  depends_on:
    migrate: { condition: service_completed_successfully }
    redis: { condition: service_started }

services:
  nginx:
    image: reference/nginx:1
    pull_policy: never
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: [web]
    deploy: { mode: global }
    x-synod: { hosts: [shop.example], port: 80 }

  web:
    <<: *app
    command: >-
      python3 -m gunicorn --bind 0.0.0.0:8000 --threads 8 --timeout 300
      "django.core.wsgi:get_wsgi_application()"
    healthcheck:
      test: [CMD, wget, -qO-, "http://127.0.0.1:8000/up"]
      interval: 10s
      start_period: 10m
    deploy: { mode: global }
    x-synod: { s3: true }

  worker:
    <<: *app
    command: >-
      python3 -m celery --app orders.tasks worker --pool solo --loglevel warning
      --without-gossip --without-mingle --without-heartbeat

  migrate:
    <<: *app
    command: python3 -m django migrate orders 0002
    restart: "no"
    depends_on:
      db: { condition: service_healthy }

  redis:
    image: reference/redis:1
    pull_policy: never
    command: redis-server --save "" --protected-mode no
    tmpfs: [/data]
