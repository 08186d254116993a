unset MYSQL_HOST MARIADB_HOST
either() { setting "MARIADB_$1" "$(setting "MYSQL_$1")"; }
user=root MYSQL_PWD=$(either ROOT_PASSWORD)
unknown=$(either RANDOM_ROOT_PASSWORD)
[ -n "$MYSQL_PWD$unknown" ] || unknown=$(either ROOT_PASSWORD_HASH)
[ -z "$unknown" ] || user=$(either USER) MYSQL_PWD=$(either PASSWORD)
export MYSQL_PWD
client=$(command -v mariadb || echo mysql)
sql() { "$client" --protocol=socket -u"$user" --max-allowed-packet=1G -N "$@"; }
# The server that runs the image's init scripts listens on no address.
is_ready() { [ "$(sql -e 'SELECT @@skip_networking')" = 0 ]; }
dump_with() {
    set -- --protocol=socket -u"$user" --max-allowed-packet=1G --single-transaction --routines --events --hex-blob "$@"
    if command -v mariadb-dump >/dev/null; then mariadb-dump "$@"; else mysqldump "$@" --set-gtid-purged=OFF; fi
}
dump() {
    set -- --all-databases --flush-privileges
    [ "$user" = root ] || set -- --no-tablespaces --databases "$(either DATABASE)"
    dump_with "$@"
}
load() {
    await is_ready
    check="$(sql -e 'SELECT @@datadir')/.my-healthcheck.cnf"
    # A new volume has what the init scripts, or the files of a mounted directory, have put there.
    drops=$(sql -r -e "SELECT CONCAT('DROP DATABASE \`', REPLACE(schema_name, '\`', '\`\`'), '\`;') FROM information_schema.schemata
        WHERE schema_name NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema') AND schema_name NOT LIKE '#mysql50#%'")
    sql -e "SET foreign_key_checks = 0; $drops"
    sql
    # MariaDB's image has given its health check a new password, and the dump has the old one.
    [ "$user" = root ] && [ -r "$check" ] || return 0
    for host in 127.0.0.1 ::1 localhost; do
        echo "ALTER USER IF EXISTS healthcheck@'$host' IDENTIFIED BY '$(sed -n 's/^password=//p' "$check")';"
    done | sql
}
answers() { sql -e 'SELECT 1' 2>&1 | grep -Eq '^1$|Access denied'; }
tables="FROM information_schema.tables WHERE table_type IN ('BASE TABLE', 'SYSTEM VERSIONED')
    AND table_schema NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')"
quoted="CONCAT('\`', REPLACE(table_schema, '\`', '\`\`'), '\`.\`', REPLACE(table_name, '\`', '\`\`'), '\`')"
# Runs the statement with these parts for each table.
for_tables() {
    statements=$(sql -r --default-character-set=utf8mb4 -e "SELECT CONCAT($1, ';') $tables") || return
    printf '%s\n' "$statements" | sql --default-character-set=utf8mb4
}
check() {
    needs "$client"
    await answers
    sql -e 'DO 1' || skip "$user cannot log in"
    report=$(for_tables "'CHECK TABLE ', $quoted")
    ! printf '%s\n' "$report" | grep -i '[[:space:]]check[[:space:]]error[[:space:]]' >&2 || exit 1
    sql -e "SELECT COUNT(*) $tables"
}
census() {
    needs "$client"
    await is_ready
    for_tables "'SELECT ', QUOTE($quoted), ', COUNT(*) FROM ', $quoted"
}
