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
    # The role that loads the dump exists, and must stay.
    pg_dumpall -w --clean --if-exists --lock-wait-timeout=60000 | sed '1,/^\\connect /{
/^DROP ROLE /d
s/^CREATE ROLE .*/DO $r$BEGIN & EXCEPTION WHEN duplicate_object THEN END$r$;/
}'
}
sql() { psql -wXq -v ON_ERROR_STOP=1 "$@"; }
# A new volume has what the init scripts, or the files of a mounted directory, have put there.
drop_all() {
    others="FROM pg_database WHERE datname NOT IN ('postgres', 'template0', 'template1')"
    roles="FROM pg_roles WHERE oid >= 16384 AND rolname <> current_user"
    disown="SELECT format('REASSIGN OWNED BY %I TO current_user', rolname), format('DROP OWNED BY %I', rolname) $roles"
    sql postgres <<END
SELECT format('ALTER DATABASE %I IS_TEMPLATE false ALLOW_CONNECTIONS false', datname) $others \gexec
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname IN (SELECT datname $others);
SELECT format('DROP DATABASE %I', datname) $others \gexec
$disown \gexec
\connect template1
$disown \gexec
SELECT format('DROP ROLE %I', rolname) $roles \gexec
END
}
load() {
    await is_ready
    connect
    drop_all
    sql postgres
}
