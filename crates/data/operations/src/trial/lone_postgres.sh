# Starts the files of one replica as a server of its own, which waits for no standby and archives nothing.
set -e
owner=$(stat -c %u "$PGDATA") group=$(stat -c %g "$PGDATA")
rm -f "$PGDATA/postmaster.pid" "$PGDATA/standby.signal" "$PGDATA/recovery.signal"
# Patroni's value can be invalid while there is no standby, and only the last one counts.
[ ! -f "$PGDATA/postgresql.conf" ] || echo "synchronous_standby_names = ''" >>"$PGDATA/postgresql.conf"
set -- postgres -D "$PGDATA" -c archive_mode=off -c synchronous_standby_names= -c ssl=off "$@"
mkdir -p /run/postgresql || :
[ "$(id -u)" = 0 ] || exec "$@"
chown "$owner:$group" /run/postgresql || :
for program in gosu su-exec; do
    if command -v $program >/dev/null; then exec $program "$owner:$group" "$@"; fi
done
exec /usr/bin/setpriv --reuid "$owner" --regid "$group" --clear-groups "$@"
