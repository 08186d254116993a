synod cluster-file /etc/synod/cluster.pem
export SYNOD_CLUSTER_FILE=/etc/synod/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
node 1 --data-dir /var/lib/synod
eventually synod put greeting hello
## not run, systemd: systemctl
## after: systemctl stop
stop $node_1
## file t1.toml: name = "t1"
## before: --name t1
rm -r /var/lib/synod
## after: systemctl enable
synod server --config t1.toml 2>t1.log &
eventually synod get greeting --endpoints 10.0.0.4:2379
## before: last.db
node 1 --data-dir /var/lib/synod.old
eventually synod status --ready
## before: --cell events
stop_all
unset SYNOD_CLUSTER_FILE
node 1 --data-dir without-users
eventually synod cell create events --prefix /registry/events/
synod put /registry/events/a 1
## before: make-mirror
stop_all
synod snapshot restore events.db --name n9 --initial-cluster n9=http://10.0.0.9:2380
node 9
node 1
eventually synod cell create events --prefix /registry/events/
eventually synod status --ready --endpoints 10.0.0.9:2379
## background: make-mirror
## after: make-mirror
eventually synod get /registry/events/a
