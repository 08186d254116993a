# Initializes a database on first use and runs it. $0 is the directory of PostgreSQL's programs.
data=$SYNOD_VOLUME_PG/db
[ -f "$data/PG_VERSION" ] || "$0/initdb" --auth=trust --no-sync --no-locale -E UTF8 -D "$data" || exit
exec "$0/postgres" -D "$data" -p "$PORT" -c listen_addresses=127.0.0.1 \
    -c unix_socket_directories= -c shared_buffers=16MB
