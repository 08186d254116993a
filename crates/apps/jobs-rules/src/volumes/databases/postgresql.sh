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
# Jobs must not run on half of the data. pg_cron has this setting from version 1.5 on.
set_cron_jobs() {
    sql template1 <<END
SELECT 'ALTER SYSTEM SET cron.launch_active_jobs TO $1', 'SELECT pg_reload_conf()' FROM pg_settings WHERE name = 'cron.launch_active_jobs' \gexec
END
}
allow_connections() { echo "UPDATE pg_database SET datallowconn = $1 WHERE datname = 'postgres'"; }
# Closes a database that is about to be dropped. The launcher of older versions of pg_cron never returns
# after it was terminated, but it does after an error, such as a missing table.
close_database() {
    cat <<'END'
UPDATE pg_database SET datallowconn = false WHERE datname = current_database();
DO $$BEGIN IF current_setting('cron.database_name', true) = current_database() THEN
    CREATE EXTENSION IF NOT EXISTS pg_cron;
    ALTER TABLE IF EXISTS cron.job RENAME TO job_before_load;
END IF; END$$
END
}
await_launcher_exit() {
    cat <<'END'
DO $$BEGIN FOR attempt IN 1..30 LOOP
    PERFORM pg_sleep(1), pg_stat_clear_snapshot();
    EXIT WHEN NOT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'pg_cron scheduler');
END LOOP; END$$
END
}
# From version 16 on, a role's grantor must administer it. Only the dumps of those versions say INHERIT.
read_dump() {
    script=
    [ "$(cut -d. -f1 "$PGDATA/PG_VERSION")" -lt 16 ] || script='1,/^\\connect /{
/ INHERIT /!s/^\(GRANT .*\) GRANTED BY .*;$/\1;/
}'
    # A pipe hides the failure of its first command, and half a dump must not count as loaded.
    if [ -n "$script" ]; then sed "$script"; else cat; fi || printf '\n\\.\nSELECT 1/0;\n'
}
# The dump drops the database `postgres`, to which the workers of these extensions keep reconnecting.
load_beside_workers() {
    # An earlier load may have been interrupted.
    sql -c "$(allow_connections true)" template1 </dev/null
    set_cron_jobs off
    other="SELECT datname FROM pg_database WHERE datname = current_setting('cron.database_name', true) AND datallowconn AND datname NOT IN ('postgres', 'template1')"
    other=$(sql -At -c "$other" template1 </dev/null)
    [ -z "$other" ] || (export PGDATABASE="$other" && sql -c "$(close_database)" -c "$(await_launcher_exit)" </dev/null)
    drop_all
    evict="SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'postgres' AND pid <> pg_backend_pid()"
    read_dump | sql -c "$(close_database)" -c "$(await_launcher_exit)" -c "$evict" -f - postgres
    sql -c "$(allow_connections true)" template1 </dev/null
    set_cron_jobs DEFAULT
}
load() {
    await is_ready
    connect
    case $(sql -At -c 'SHOW shared_preload_libraries' template1 </dev/null) in
    *pg_cron* | *pg_net* | *_bgw*) load_beside_workers ;;
    *)
        drop_all
        read_dump | sql postgres
        ;;
    esac
}
# The copy has the PID file of the original server.
answers() { is_ready && connect && pg_isready -q; }
check() {
    needs psql
    [ -n "$PGDATA" ] || skip "PGDATA is not set"
    await is_ready
    (connect) || skip "the server cannot be asked"
    await answers
    export PGOPTIONS='-c statement_timeout=0 -c synchronous_commit=local -c client_min_messages=error'
    [ "$(sql -At -c 'SHOW is_superuser' template1)" = on ] || skip "$PGUSER cannot log in as a superuser"
    # This reads every row, and every value that is stored apart from its row.
    pg_dumpall -w >/dev/null
    names=$(sql -At -c 'SELECT datname FROM pg_database WHERE datallowconn' template1)
    printf '%s\n' "$names" | while IFS= read -r PGDATABASE; do
        export PGDATABASE
        sql -At -c 'SELECT count(*) FROM pg_stat_user_tables'
        sql -c 'CREATE EXTENSION IF NOT EXISTS amcheck' 2>/dev/null || { echo "its indexes were not checked, because amcheck is not available"; continue; }
        sql >/dev/null <<'END'
SELECT format('SELECT %s.bt_index_check(%s)', extnamespace::regnamespace, indexrelid) FROM pg_extension, pg_index, pg_class c, pg_am a
WHERE extname = 'amcheck' AND c.oid = indexrelid AND a.oid = relam AND amname = 'btree' AND relkind = 'i' AND relpersistence = 'p' AND indisvalid \gexec
END
    done
}
census() {
    needs psql
    [ -n "$PGDATA" ] || skip "PGDATA is not set"
    await is_ready
    connect
    export PGOPTIONS='-c statement_timeout=0'
    names=$(sql -At -c 'SELECT datname FROM pg_database WHERE datallowconn' template1)
    printf '%s\n' "$names" | while IFS= read -r PGDATABASE; do
        export PGDATABASE
        # The tables of extensions are not the application's.
        sql -At <<'END'
SELECT format('SELECT current_database(), %L, count(*) FROM %s', c.oid::regclass, c.oid::regclass) FROM pg_class c
WHERE c.oid >= 16384 AND relkind = 'r' AND relpersistence <> 't'
AND NOT EXISTS (SELECT 1 FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') \gexec
END
    done
}
