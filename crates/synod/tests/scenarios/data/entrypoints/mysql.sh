#!/bin/bash
# Fills an empty data directory, with a server that listens only on its socket.
set -e
[ "$1" = mysqld ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    mkdir -p /var/run/mysqld
    chown mysql /var/lib/mysql /var/run/mysqld
    exec gosu mysql "$0" "$@"
fi
if [ ! -d /var/lib/mysql/mysql ]; then
    "$@" --initialize-insecure
    "$@" --daemonize --skip-networking
    mysql --user=root --execute="CREATE USER root IDENTIFIED BY '$MYSQL_ROOT_PASSWORD'; GRANT ALL ON *.* TO root; CREATE DATABASE $MYSQL_DATABASE"
    cat /docker-entrypoint-initdb.d/*.sql | mysql --user=root "$MYSQL_DATABASE"
    mysqladmin --user=root shutdown
fi
exec "$@"
