# The steps of a copy. They follow `postgres_upgrade/upgrade.sh`.

# By default, psql goes on after a failed statement, and exits with 0.
prepare_psql() {
    connect
    PSQLRC=$(mktemp 2>/dev/null || mktemp -p /dev/shm)
    printf '%s\n' '\set ON_ERROR_STOP on' >"$PSQLRC"
    chmod 644 "$PSQLRC"
    export PSQLRC PGDATABASE="$(setting POSTGRES_DB "$PGUSER")"
    export PGOPTIONS='-c statement_timeout=0 -c synchronous_commit=local'
}

dump_without_passwords() {
    # These have the passwords of other servers.
    in_each_database >/dev/null <<'END'
SELECT format('DROP USER MAPPING FOR %s SERVER %I', CASE umuser WHEN 0 THEN 'PUBLIC' ELSE quote_ident(usename) END, srvname) FROM pg_user_mappings \gexec
END
    pg_dumpall() { command pg_dumpall --no-role-passwords --no-subscriptions --no-tablespaces "$@"; }
    dump_data
}

dump_roles() {
    pg_dumpall() { command pg_dumpall --roles-only "$@"; }
    dump_data
}
