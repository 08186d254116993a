# The package would bring the user `synod`, whom the page's `install` names, and this setting.
id synod || useradd --system synod
echo 'cluster-file = "/etc/synod/cluster.pem"' >/etc/synod/synod.toml
ANN=a-password ROOT=a-password
## after: export SYNOD_CLUSTER_FILE
node 1 --config /etc/synod/synod.toml
eventually synod status --ready
## before: synod user add root
# Without a cluster file, and with the certificate of the page's own example.
stop $node_1
synod admin certificate n1 --hosts 10.0.0.1
unset SYNOD_CLUSTER_FILE
export SYNOD_CACERT=ca.pem
synod server --data-dir plain --listen-client-urls https://10.0.0.1:2379 --cert-file n1.pem --key-file n1.key 2>n1.log &
eventually synod status --ready
## after: synod admin auth enable
export SYNOD_USER=root SYNOD_PASSWORD=$ROOT
## sample: synod::audit
## before: peer-trusted-ca-file
unset SYNOD_USER SYNOD_PASSWORD
cp n1.pem n1.key ca.pem /etc/synod
