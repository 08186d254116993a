#!/bin/sh
# Fills an empty volume from the MARIADB_* variables, with a server that listens on no address.
set -e
if [ "$(id -u)" = 0 ]; then
    mkdir -p /run/mysqld
    chown -R mysql:mysql /var/lib/mysql /run/mysqld
    exec gosu mysql "$0" "$@"
fi
if [ ! -d /var/lib/mysql/mysql ]; then
    mariadb-install-db --skip-test-db --auth-root-authentication-method=normal --datadir=/var/lib/mysql
    "$@" --skip-networking &
    until mariadb-admin --user=root --silent ping; do kill -0 $!; sleep 1; done
    mariadb --user=root <<SQL
CREATE DATABASE \`$MARIADB_DATABASE\`;
GRANT ALL ON \`$MARIADB_DATABASE\`.* TO '$MARIADB_USER'@'%' IDENTIFIED BY '$MARIADB_PASSWORD';
ALTER USER root@localhost IDENTIFIED BY '${MARIADB_ROOT_PASSWORD:?}';
SHUTDOWN;
SQL
    wait
fi
exec "$@"
