up --nodes 1
etcd --data-dir old --listen-client-urls http://10.0.0.9:2379 --advertise-client-urls http://10.0.0.9:2379 \
  --listen-peer-urls http://10.0.0.9:2380 2>etcd.log &
eventually etcdctl --endpoints 10.0.0.9:2379 put app/old 1
## before: synod role add
export SYNOD_CLUSTER_FILE=/etc/synod/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
synod admin cluster-file $SYNOD_CLUSTER_FILE
node 1 --data-dir secure
eventually synod status --ready
## after: put app/mode
stop $node_1
unset SYNOD_CLUSTER_FILE
SYNOD_ENDPOINTS=127.0.0.1:2379
## background: make-mirror
## after: make-mirror
eventually synod get app/old
## background: takeover follow
## before: takeover switch
eventually 'grep "in sync" ~/.screen'
## after: takeover switch
eventually test -f /var/lib/synod/member.json
