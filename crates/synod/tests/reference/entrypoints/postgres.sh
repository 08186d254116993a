#!/bin/sh
# Prepares the directories as root, and restarts as `postgres`. Creates the database on first use.
set -e
if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA" /run/postgresql
    chown -R postgres:postgres "$PGDATA" /run/postgresql
    chmod 700 "$PGDATA"
    exec /usr/bin/setpriv --reuid postgres --regid postgres --clear-groups "$0" "$@"
fi
if [ ! -f "$PGDATA/PG_VERSION" ]; then
    echo "${POSTGRES_PASSWORD:?}" >/tmp/password
    initdb --no-sync --no-locale --encoding UTF8 --pwfile /tmp/password \
        --auth-local trust --auth-host scram-sha-256
    rm /tmp/password
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
fi
# PostgreSQL reads no limit itself. Images that tune it, such as Spilo, do this in their entrypoint.
limit=$(cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null || true)
if [ "$1" = postgres ] && [ "$limit" -le $((8 << 30)) ] 2>/dev/null; then
    exec "$@" -c "shared_buffers=$((limit / 4 >> 20))MB"
fi
exec "$@"
