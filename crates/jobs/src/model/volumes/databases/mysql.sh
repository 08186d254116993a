unset MYSQL_HOST MARIADB_HOST
export MYSQL_PWD="$(setting MARIADB_ROOT_PASSWORD "$(setting MYSQL_ROOT_PASSWORD)")"
client=$(command -v mariadb || echo mysql)
sql() { "$client" --protocol=socket -uroot --max-allowed-packet=1G -N "$@"; }
# The server that runs the image's init scripts listens on no address.
is_ready() { [ "$(sql -e 'SELECT @@skip_networking')" = 0 ]; }
dump() {
    set -- --protocol=socket -uroot --max-allowed-packet=1G --all-databases --single-transaction \
        --routines --events --hex-blob --flush-privileges
    if command -v mariadb-dump >/dev/null; then mariadb-dump "$@"; else mysqldump "$@" --set-gtid-purged=OFF; fi
}
load() {
    await is_ready
    check="$(sql -e 'SELECT @@datadir')/.my-healthcheck.cnf"
    sql
    # MariaDB's image has given its health check a new password, and the dump has the old one.
    [ -r "$check" ] || return 0
    for host in 127.0.0.1 ::1 localhost; do
        echo "ALTER USER IF EXISTS healthcheck@'$host' IDENTIFIED BY '$(sed -n 's/^password=//p' "$check")';"
    done | sql
}
