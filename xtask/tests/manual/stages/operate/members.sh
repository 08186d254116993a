synod cluster-file cluster.pem
export SYNOD_CLUSTER_FILE=~/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379
for n in 1 2 3; do node $n --initial-cluster n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380,n3=https://10.0.0.3:2380; done
eventually 'test $(synod member list | grep -c :2379) = 3'
## not run, systemd: systemctl
## before: member remove n3
synod member lead n1
stop $node_3
## file n4.toml: name = "n4"
## before: member promote
node 4 --config n4.toml
eventually 'synod get none --prefix --serializable --endpoints 10.0.0.4:2379'
eventually 'synod member list | grep n4'
## before: member update n4
# The page has removed the node of this name.
eventually synod member add https://10.0.0.6:2380 --learner
synod server --name n4 --data-dir again --initial-cluster-state existing --listen-http-urls '' \
  --listen-client-urls https://10.0.0.6:2379 --listen-peer-urls https://10.0.0.6:2380 \
  --initial-cluster n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380,n4=https://10.0.0.6:2380 2>again.log &
eventually 'synod member list | grep n4'
