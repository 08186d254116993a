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
