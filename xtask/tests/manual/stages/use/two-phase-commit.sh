postgres=$(ls -d /usr/lib/postgresql/*/bin 2>/dev/null | tail -1 || true)
needs "$postgres/postgres"
up --nodes 1
install -d -o postgres /run/postgresql database
as_postgres='setpriv --reuid=postgres --regid=postgres --clear-groups'
$as_postgres "$postgres/initdb" --auth=trust --no-sync -D database >/dev/null
$as_postgres "$postgres/postgres" -D database -k /run/postgresql -h '' --max_prepared_transactions=9 2>postgres.log &
export PGHOST=/run/postgresql PGUSER=postgres
eventually pg_isready
for name in left right; do
  createdb $name
  psql $name -c 'CREATE TABLE account AS SELECT 100 AS balance'
done
## after: payment.commit
test "$(for name in left right; do psql $name -Atc 'TABLE account'; done | xargs)" = '90 110'
## background: --every 5
