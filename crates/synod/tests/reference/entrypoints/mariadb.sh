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
    secret="${MARIADB_ROOT_PASSWORD_HASH:+PASSWORD} '${MARIADB_ROOT_PASSWORD_HASH:-${MARIADB_ROOT_PASSWORD:?}}'"
    echo "ALTER USER root@localhost IDENTIFIED BY $secret;" >/tmp/init.sql
    if [ -n "$MARIADB_USER" ]; then
        echo "CREATE DATABASE $MARIADB_DATABASE;"
        echo "GRANT ALL ON $MARIADB_DATABASE.* TO '$MARIADB_USER'@'%' IDENTIFIED BY '$MARIADB_PASSWORD';"
    fi >>/tmp/init.sql
    set -- "$@" --init-file=/tmp/init.sql
fi
exec "$@"
