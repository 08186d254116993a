up --nodes 1
eventually curl 127.0.0.1:8500/v1/status/leader
python3 -m http.server --bind 127.0.0.1 9001 2>/dev/null &
## before: web?passing
eventually 'curl 127.0.0.1:8500/v1/health/service/web?passing | grep 9001'
eventually 'synod service list web | grep web@'
## file consul.toml: listen-consul-urls =
## after: listen-consul-urls =
export SYNOD_CLUSTER_FILE=/etc/synod/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
synod admin cluster-file $SYNOD_CLUSTER_FILE
node 1 --data-dir secure --config consul.toml
eventually synod status --ready
PASSWORD=$(cat ~/.typed)
## exact: kv/shop/mode
## exact: X-Consul-Token
