#!/bin/sh
# Prepares the directories as root, and restarts as `mariadb`. Creates the database on first use.
set -e
if [ "$(id -u)" = 0 ]; then
    mkdir -p /run/mysqld
    chown mariadb:mariadb /var/lib/mysql /run/mysqld
    exec /usr/bin/setpriv --reuid mariadb --regid mariadb --clear-groups "$0" "$@"
fi
if [ ! -d /var/lib/mysql/mysql ]; then
    mariadb-install-db --force --skip-test-db --auth-root-authentication-method=normal --datadir=/var/lib/mysql
    echo "ALTER USER root@localhost IDENTIFIED BY '${MARIADB_ROOT_PASSWORD:?}';" >/tmp/init.sql
    set -- "$@" --init-file=/tmp/init.sql
fi
exec "$@"
