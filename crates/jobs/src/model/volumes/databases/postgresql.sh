unset PGHOSTADDR PGSERVICE PGDATABASE PGOPTIONS
export LC_ALL=C PGUSER="$(setting POSTGRES_USER postgres)" PGPASSWORD="$(setting POSTGRES_PASSWORD)"
server() { sed -n "$1p" "$PGDATA/postmaster.pid"; }
connect() {
    export PGPORT="$(server 4)" PGHOST="$(server 5)"
    [ -n "$PGHOST" ] || fail "no server with a Unix socket runs in $PGDATA"
}
# The server that runs the image's init scripts listens on no address.
is_ready() { [ -n "$(server 6)" ] && server 8 | grep -q ready; }
dump() {
    connect
    # Roles that exist must stay: one loads the dump, and others may own what the init scripts made.
    pg_dumpall -w --clean --if-exists --lock-wait-timeout=60000 | sed '1,/^\\connect /{
/^DROP ROLE /d
s/^CREATE ROLE .*/DO $r$BEGIN & EXCEPTION WHEN duplicate_object THEN END$r$;/
}'
}
load() {
    await is_ready
    connect
    psql -wXq -v ON_ERROR_STOP=1 postgres
}
