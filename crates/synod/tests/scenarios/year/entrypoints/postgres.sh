#!/bin/sh
# Gives the data directory to `postgres`, and creates a database in an empty one.
set -e
export PGDATA=/var/lib/postgresql/data
if [ "$(id -u)" = 0 ]; then
    mkdir -p /run/postgresql
    chown -R postgres $PGDATA /run/postgresql
    chmod 700 $PGDATA
    exec gosu postgres "$0" "$@"
fi
if [ ! -s $PGDATA/PG_VERSION ]; then
    echo "${POSTGRES_PASSWORD:?}" | initdb --no-sync --pwfile=/dev/stdin
    echo "host all all all scram-sha-256" >>$PGDATA/pg_hba.conf
    echo "listen_addresses = '*'" >>$PGDATA/postgresql.conf
fi
exec "$@"
