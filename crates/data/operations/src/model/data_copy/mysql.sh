# The steps of a copy. They follow `databases/mysql.sh`.

# A server that a script starts has not got the flag against events. Only root can turn them off.
settle() {
    await is_ready
    sql -e 'SET GLOBAL event_scheduler = OFF' 2>/dev/null || :
}

list_databases() {
    sql -r --default-character-set=utf8mb4 -e "SELECT DISTINCT table_schema FROM information_schema.tables
        WHERE table_schema NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')"
}

dump_without_accounts() {
    [ "$user" = root ] || { dump; return; }
    names=$(sql -r --default-character-set=utf8mb4 -e "SELECT schema_name FROM information_schema.schemata
        WHERE schema_name NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema') AND schema_name NOT LIKE '#mysql50#%'")
    [ -n "$names" ] || fail "the server has no database"
    set --
    while IFS= read -r name; do set -- "$@" "$name"; done <<END
$names
END
    dump_with --databases "$@"
}

# Without root's password, the only account is the one that the image creates from the variables.
dump_accounts() {
    [ "$user" != root ] || dump_with --flush-privileges --databases mysql
}
