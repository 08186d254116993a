needs jq
postgres=$(ls -d /usr/lib/postgresql/*/bin 2>/dev/null | tail -1 || true)
needs "$postgres/postgres"
up --nodes 1
eventually curl 127.0.0.1:8500/v1/status/leader
## before: who leads, now and after each change
synod elect boss worker-1 --owner worker-1 --priority 5 &
eventually 'synod elect boss --show | grep leads'
synod elect boss worker-2 --owner worker-2 --check exec:false &
eventually 'synod elect boss --show | grep failing'
## background: who leads, now and after each change
## before: synod file set service/new
session=$(curl localhost:2379/synod/v1/session/open -d '{"ttl_s": 600}' | jq -r .session)
curl localhost:2379/synod/v1/file/get -d '{"path": "service/new", "cache_for": "'$session'"}'
## background: file/events
## after: file/events
eventually 'grep BEGUN ~/.screen'
## before: --on-promote
python3 -m http.server --bind 127.0.0.1 9001 2>/dev/null &
printf '#!/bin/sh\n' >promote.sh
chmod +x promote.sh
## background: --on-promote
## before: synod service list web
synod service register web --instance b --check tcp:127.0.0.1:9002 &
eventually 'synod service list web | grep refused'
## before: failover web --to b
python3 -m http.server --bind 127.0.0.1 9002 2>/dev/null &
eventually 'synod service list web | grep -E " b .* healthy"'
## before: service/failover
synod service failover web --to a
## before: synod keyspace compact
# The page compacts at a revision that the cell has to have.
for n in $(seq 120); do curl -o /dev/null localhost:2379/v3/kv/put -d '{"key": "L29yZGVycy8x"}'; done
## before: value(/stock/a)
synod put /stock/a 10
## before: payment.commit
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
