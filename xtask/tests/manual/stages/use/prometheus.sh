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
echo 'scrape_configs: [{job_name: shop, scrape_interval: 1s, scrape_timeout: 2s}]' >other.yml
## before: synod server
stop_all
## background: synod server
## after: synod server
eventually 'curl localhost:7070/api/v1/status/config | grep pods'
