# Creates a data directory as the Patroni of `deploy/postgres.yaml` would, which later writes its own pg_hba.conf.
set -e
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    chown postgres:postgres "$(dirname "$PGDATA")"
    /usr/bin/setpriv --reuid postgres --regid postgres --init-groups \
        initdb --data-checksums --encoding=UTF8 --username="$POSTGRES_USER" --auth-local=trust --auth-host=reject
fi
