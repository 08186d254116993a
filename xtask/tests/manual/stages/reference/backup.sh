boot_with_package
synod admin cluster-file cluster.pem
export SYNOD_CLUSTER_FILE=~/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
service_settings 1 n1=https://10.0.0.1:2380
systemctl start synod
eventually synod put greeting hello
## after: backup list
synod put greeting later
BACKUP=$(ls /srv/backups/backups)
## sample: SYNOD_BACKUP_DUMP
## after: --prefix greeting
synod get greeting | grep hello
synod put greeting later
## before: systemctl start
members=n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380,n3=https://10.0.0.3:2380
service_settings 1 $members
for n in 2 3; do
  synod backup restore --from /srv/backups --key-file backup.key --data-dir n$n --name n$n --initial-cluster $members
  node $n --data-dir n$n --initial-cluster $members
done
## after: systemctl start
eventually 'synod get greeting | grep hello'
## after: --volumes
systemctl stop synod
stop_all
rm -r /var/lib/synod
## file /etc/synod/synod.toml: name = "t1"
## after: systemctl enable
eventually 'synod get greeting --endpoints 10.0.0.4:2379 | grep hello'
## before: snapshot save backup.db
systemctl disable --now synod
rm -r /var/lib/synod /etc/synod/synod.toml
node 1 --data-dir original
eventually synod put greeting later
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
