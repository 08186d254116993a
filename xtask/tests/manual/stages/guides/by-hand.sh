boot
## file /etc/synod/synod.toml: name = "n1"
## before: systemctl enable
for n in 2 3; do
  sed "/^initial-cluster/!{s/n1/n$n/; s/10.0.0.1/10.0.0.$n/; s|,https://127.0.0.1:2379||; s|lib/synod|&$n|}" /etc/synod/synod.toml >n$n.toml
  synod server --config n$n.toml --listen-http-urls '' 2>n$n.log &
done
## after: systemctl enable
eventually 'synod explain --cluster-file cluster.pem | grep "3 of 3"'
# On a busy machine, the cluster correctly reports that it is short of CPU.
## varies: synod status
## after: synod admin certificate
env -u SYNOD_CLUSTER_FILE synod get synod/route/ --prefix --cacert ca.pem --cert proxy.pem --key proxy.key
