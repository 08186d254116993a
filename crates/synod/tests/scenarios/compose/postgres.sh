#!/bin/sh
# The entry point of the PostgreSQL image: creates the database on the first start.
set -e
bin=$(echo /usr/lib/postgresql/*/bin)
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    mkdir -p "$PGDATA"
    chown postgres "$PGDATA"
    su postgres -c "$bin/initdb --no-sync --no-locale --auth=trust"
    echo "host all all all trust" >> "$PGDATA/pg_hba.conf"
fi
exec su postgres -c "exec $bin/postgres -c listen_addresses=0.0.0.0 -c shared_buffers=8MB \
    -c unix_socket_directories= -c jit=off"
