#!/bin/bash
# Fills an empty data directory, with a server that listens only on its socket.
set -e
[ "$1" = postgres ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA" /var/run/postgresql
    chown postgres "$PGDATA" /var/run/postgresql
    exec gosu postgres "$0" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb --pwfile=<(echo "$POSTGRES_PASSWORD")
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
    pg_ctl --options="-c listen_addresses=''" start
    createdb "$POSTGRES_DB"
    cat /docker-entrypoint-initdb.d/*.sql | psql --set ON_ERROR_STOP=1 "$POSTGRES_DB"
    pg_ctl stop
fi
exec "$@"
