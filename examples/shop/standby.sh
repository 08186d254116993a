# Copies the primary at the first start, and then follows it.
set -e
data=/var/lib/postgresql/data

# pg_basebackup sends this file last, so an interrupted copy lacks it.
if [ ! -e $data/global/pg_control ]; then
    find $data -mindepth 1 -delete
    PGPASSWORD=$POSTGRES_PASSWORD pg_basebackup --host=db --username=postgres \
        --pgdata=$data --checkpoint=fast --write-recovery-conf
fi

exec docker-entrypoint.sh postgres
