cp "$RELEASE"/*.whl .
## background: synod up
## after: synod up
is_up
test "$(command -v synod)" = ~/env/bin/synod
## file leader.py: leads with token
## before: kill $first
eventually 'synod elect boss --show | grep bob'
## before: ca="ca.pem"
secure() { SYNOD_CLUSTER_FILE=cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379 "$@"; }
synod admin cluster-file cluster.pem
secure node 1
eventually secure synod status --ready
secure synod role add app
secure synod role grant-permission app readwrite app/ --prefix
secure synod user add app --no-password
secure synod user grant-role app app
secure synod admin certificate app
## before: old.entries
etcd --data-dir old --listen-client-urls http://10.0.0.9:2379 --advertise-client-urls http://10.0.0.9:2379 \
  --listen-peer-urls http://10.0.0.9:2380 2>etcd.log &
eventually etcdctl --endpoints 10.0.0.9:2379 put app/old 1
