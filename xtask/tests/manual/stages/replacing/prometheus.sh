up
eventually "curl 'localhost:7070/api/v1/query?query=count(up)' | grep '\"3\"'"
mkdir rules
cat >rules/shop.yml <<'FILE'
groups: [{name: shop, rules: [{record: a, expr: up}, {record: b, expr: up}]}]
FILE
cat >prometheus.yml <<'FILE'
rule_files: [rules/shop.yml]
scrape_configs: [{job_name: shop}, {job_name: pods, kubernetes_sd_configs: [{role: pod}]}]
FILE
## file hosts.yml: job_name: node
## after: synod monitor scrape set
eventually 'synod monitor targets | grep 10.0.0.5'
## after: backup_bytes
eventually 'synod monitor query backup_bytes | grep 1234'
## after: synod monitor retention set
eventually 'synod monitor retention show | grep 90d'
## before: synod role add
stop_all
mkdir secure
cd secure
synod admin cluster-file /etc/synod/cluster.pem
export SYNOD_CLUSTER_FILE=/etc/synod/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
node 1
eventually synod status --ready
eventually 'synod user list | grep root'
## after: synod admin certificate
eventually "curl --cacert ca.pem --cert grafana.pem --key grafana.key 'https://10.0.0.1:2379/api/v1/query?query=up' | grep synod-etcd"
