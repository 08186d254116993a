needs java
# The second address stands in for the ensemble that is migrated.
up --nodes 1 -- --listen-zookeeper-urls http://127.0.0.1:2181,http://10.0.0.9:2181
# Runs the same class as ZooKeeper's script of this name.
zkCli.sh() { java -cp "$PEERS/zookeeper/lib/*" org.apache.zookeeper.ZooKeeperMain "$@"; }
## file zookeeper.toml: listen-zookeeper-urls =
## after: listen-zookeeper-urls =
export SYNOD_CLUSTER_FILE=/etc/synod/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
synod admin cluster-file $SYNOD_CLUSTER_FILE
node 1 --data-dir secure --config zookeeper.toml
eventually synod status --ready
## after: KazooClient
stop $node_1
unset SYNOD_CLUSTER_FILE
SYNOD_ENDPOINTS=127.0.0.1:2379
