# Gives the reference application a host name, and each of its releases a migration.
services:
  nginx:
    ports: !reset []
    x-synod: { hosts: [shop.example], port: 80 }

  migrate:
    command:
      - python3
      - -m
      - django
      - shell
      - --command
      - |
        from django.core.management import call_command
        from django.db import connection
        call_command("migrate", "orders", "0002")
        connection.cursor().execute("SELECT pg_sleep(${MIGRATION_SECONDS:-0})")
        connection.cursor().execute("CREATE OR REPLACE VIEW schema_version AS SELECT ${RELEASE:-1}")
