synod admin cluster-file cluster.pem
export SYNOD_CLUSTER_FILE=~/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
node 1 --data-dir original
eventually synod put greeting hello
synod backup key backup.key
synod backup create --to /srv/backups --key-file backup.key
## after: --prefix greeting
synod get greeting | grep hello
synod put greeting later
## after: snapshot restore backup.db
synod server --name t1 --data-dir /var/lib/synod --listen-http-urls '' --listen-client-urls https://10.0.0.4:2379 \
  --listen-peer-urls https://10.0.0.4:2380 --initial-cluster t1=https://10.0.0.4:2380 2>t1.log &
eventually 'synod get greeting --endpoints 10.0.0.4:2379 | grep later'
## before: --cell events
stop_all
unset SYNOD_CLUSTER_FILE
node 1 --data-dir without-users
eventually synod keyspace cell create events --prefix /registry/events/
synod put /registry/events/a 1
## before: make-mirror
stop_all
synod keyspace snapshot restore events.db --name n9 --initial-cluster n9=http://10.0.0.9:2380
node 9
node 1
eventually synod keyspace cell create events --prefix /registry/events/
eventually synod status --ready --endpoints 10.0.0.9:2379
## background: make-mirror
## after: make-mirror
eventually synod get /registry/events/a
