# The steps of a major upgrade. They follow `databases/postgresql.sh`.
export PGOPTIONS='-c statement_timeout=0 -c synchronous_commit=local -c client_min_messages=error -c search_path=pg_catalog'
SETTING_FILES='\.(conf|crt|crl|key|pem)$|^conf\.d$'
[ -n "$PGDATA" ] || fail "PGDATA is not set"

# No worker runs here, and the user's own setting must outlast the load.
set_cron_jobs() { :; }

in_each_database() {
    statements=$(cat)
    connect
    names=$(sql -At -c 'SELECT datname FROM pg_database WHERE datallowconn' template1)
    printf '%s\n' "$names" | while IFS= read -r PGDATABASE; do
        export PGDATABASE
        printf '%s\n' "$statements" | sql -At
    done
}

# Prints the server's facts, and then a line for each thing that a dump would lose.
describe() {
    await answers
    sql -At template1 <<'END'
SELECT current_setting('server_version_num')::int / 10000, system_identifier,
(SELECT sum(pg_database_size(oid)) FROM pg_database),
current_setting('shared_preload_libraries') ~ 'pg_cron|pg_net|pg_task|_bgw' AND current_setting('max_worker_processes') <> '0',
current_setting('data_directory') FROM pg_control_system();
SELECT 'the server is a standby' WHERE pg_is_in_recovery();
SELECT 'TimescaleDB needs its own procedure' WHERE current_setting('shared_preload_libraries') ~ 'timescaledb';
SELECT format('tablespace %I is outside the data directory: move its tables, and drop it', spcname) FROM pg_tablespace WHERE oid >= 16384;
SELECT format('database %I allows no connections: allow them, or drop it', datname) FROM pg_database WHERE NOT datallowconn AND datname <> 'template0';
SELECT format('transaction %L is prepared: commit it, or roll it back', gid) FROM pg_prepared_xacts;
SELECT format('logical slot %I would lose its position: drain it, and drop it', slot_name) FROM pg_replication_slots WHERE slot_type = 'logical';
SELECT format('subscription %I would lose its position: drop it', subname) FROM pg_subscription;
END
    [ ! -L "$PGDATA/pg_wal" ] || echo "its WAL is outside the data directory"

    # Patroni starts each server as a standby, which empties these tables. One can be logged only after
    # those that it references, and never in a cycle of references.
    [ -z "${PATRONICTL_CONFIG_FILE:-}" ] || in_each_database <<'END'
SELECT format($q$WITH RECURSIVE filled(t) AS (%s), unlogged AS (SELECT oid FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u'),
walk(t, depth) AS (SELECT t, 0 FROM filled UNION SELECT confrelid::regclass, depth + 1 FROM walk JOIN pg_constraint ON conrelid = t AND confrelid <> t
WHERE confrelid IN (TABLE unlogged) AND depth < (SELECT count(*) FROM unlogged)),
needed AS (SELECT t, max(depth) AS depth FROM walk GROUP BY t)
SELECT concat('unlogged tables of database ', quote_ident(current_database()), ' would lose their rows. To keep them, ',
CASE WHEN max(depth) < (SELECT count(*) FROM unlogged) THEN 'run `' || string_agg('ALTER TABLE ' || t::text || ' SET LOGGED', '; ' ORDER BY depth DESC, t) || '`'
ELSE 'first drop the foreign keys that form a cycle' END,
'. To discard them, run `TRUNCATE ', (SELECT string_agg(t::text, ', ') FROM filled), ' CASCADE`') FROM needed HAVING count(*) > 0$q$,
string_agg(format('SELECT %s::regclass WHERE EXISTS (SELECT FROM ONLY %s)', oid, oid::regclass), ' UNION ALL '))
FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u' HAVING count(*) > 0 \gexec
END
}

export_settings() {
    cd "$PGDATA"
    tar -cf - $(ls | grep -E "${1:-$SETTING_FILES}")
}

import_settings() {
    cd "$PGDATA"
    tar -xof -
    cat >/dev/null
    # The images of Debian and Alpine have different users.
    [ "$(id -u)" != 0 ] || chown -Rh "$(stat -c %u:%g .)" $(ls | grep -E "$SETTING_FILES")
}

# An older pgBackRest does not know a newer PostgreSQL's files.
check_archiver() {
    connect
    unset PGBACKREST_CONFIG
    /usr/bin/setpriv --reuid postgres --regid postgres --init-groups pgbackrest stanza-create --no-config \
        --log-level-file=off --repo1-path=/run/postgresql/probe --pg1-path="$PGDATA" --pg1-socket-path="$PGHOST" >&2
}

# From version 16 on, a role's grantor must hold its ADMIN option. A newer pg_dumpall omits older grantors too.
dump_data() {
    if [ "$(cat "$PGDATA/PG_VERSION")" -ge 16 ]; then
        dump
    else
        dump | sed '1,/^\\connect /s/^\(GRANT .*\) GRANTED BY .*;$/\1;/'
    fi
}

dump_schema() {
    pg_dumpall() { command pg_dumpall --schema-only "$@"; }
    dump_data
}

# Before version 15 this right is a default, which a dump leaves out.
export_grants() {
    in_each_database <<'END'
SELECT format(E'\\connect %I\nGRANT CREATE ON SCHEMA public TO PUBLIC;', current_database()) FROM pg_namespace
WHERE nspname = 'public' AND has_schema_privilege('public', oid, 'CREATE') AND current_setting('server_version_num')::int < 150000;
END
}

import_grants() {
    connect
    PGOPTIONS="$PGOPTIONS -c default_transaction_read_only=off"
    sql template1
}

# Names are printed without quotes, because each version has other keywords. Extensions fill their own tables.
inventory() {
    in_each_database <<'END'
SELECT 'role', rolname FROM pg_roles WHERE oid >= 16384;
SELECT 'large objects', current_database(), count(*) FROM pg_largeobject_metadata HAVING count(*) > 0 OR current_database() <> 'postgres';
SELECT format(CASE relkind WHEN 'r' THEN 'SELECT ''table'', current_database(), %L, count(*) FROM ONLY %s'
ELSE 'SELECT ''sequence'', current_database(), %L, last_value FROM %s' END, nspname || '.' || relname, c.oid::regclass)
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid >= 16384 AND relkind IN ('r', 'S') AND relpersistence <> 't'
AND c.oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e') \gexec
END
}

analyze() {
    connect
    vacuumdb -w --all --analyze-only --quiet
}

# A crash recovery would empty the unlogged tables.
check_shutdown() {
    control=$(pg_controldata "$PGDATA")
    printf '%s\n' "$control" | grep 'cluster state: *shut down$' || fail "the new server has not shut down cleanly: its command must pass SIGINT on"
}
