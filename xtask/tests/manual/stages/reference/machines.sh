boot_with_package
synod admin cluster-file cluster.pem
export SYNOD_CLUSTER_FILE=~/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379
members=n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380,n3=https://10.0.0.3:2380
for n in 1 2 3; do node $n --initial-cluster $members; done
eventually 'test $(synod admin member list | grep -c :2379) = 3'
## before: systemctl enable
lost=$(synod admin member list | awk '$2 == "n3" { print $1 }')
stop $node_3
service_settings 3 $members
## after: systemctl enable
eventually "synod status | grep -v $lost | grep 'n3 .*follower'"
## before: member remove n3
synod admin member lead n1
systemctl stop synod
## file n4.toml: name = "n4"
## before: member promote
node 4 --config n4.toml
eventually 'synod get none --prefix --serializable --endpoints 10.0.0.4:2379'
eventually 'synod admin member list | grep n4'
## before: member update n4
# The page has removed the node of this name.
eventually synod admin member add https://10.0.0.6:2380 --learner
synod server --name n4 --data-dir again --initial-cluster-state existing --listen-http-urls '' \
  --listen-client-urls https://10.0.0.6:2379 --listen-peer-urls https://10.0.0.6:2380 \
  --initial-cluster n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380,n4=https://10.0.0.6:2380 2>again.log &
eventually 'synod admin member list | grep n4'
