needs jq
cat >own.yml <<'FILE'
groups:
  - name: shop
    interval: 1s
    rules:
      - record: job:up:count
        expr: count by (job) (up == 1)
      - alert: FewNodes
        expr: job:up:count < 2
        labels: {severity: page}
        annotations: {summary: "{{ $labels.job }}: only {{ $value }} up"}
FILE
sed 's/count < 2/count </' own.yml >broken.yml
cat >own_test.yml <<'FILE'
rule_files: [own.yml]
evaluation_interval: 1s
tests:
  - name: one node left
    interval: 1s
    input_series: [{series: 'up{job="shop"}', values: 1x9}]
    alert_rule_test:
      - eval_time: 5s
        alertname: FewNodes
        exp_alerts: [{exp_labels: {job: shop, severity: page}, exp_annotations: {summary: "shop: only 2 up"}}]
FILE
mkdir rules
cp own.yml rules
echo 'scrape_configs: [{job_name: shop}, {job_name: pods, kubernetes_sd_configs: [{role: pod}]}]' >prometheus.yml
echo 'scrape_configs: [{job_name: shop, scrape_interval: 1s, scrape_timeout: 2s}]' >other.yml
up
eventually "test \$(synod monitor query node_status | wc -l) = 3"
eventually "synod monitor query 'rate(process_cpu_seconds_total{node=\"n1\"}[10s])' | grep n1"
eventually "test \$(synod monitor targets | grep -c '^up') = 3"
## varies: --range 10s
## varies: top --once
## before: grep 4bf92f35
stop_all
synod server --slow-request-ms 1 2>n1.log &
slowly() {
  curl localhost:2379/v3/kv/put -H 'traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01' -d '{"key": "c2xvdw=="}'
}
eventually 'slowly && grep 4bf92f35 n1.log'
## varies: synod/events
## sample: largest holder
## before: synod monitor alerts
stop_all
rm -r synod-data
up --nodes 1 -- --monitor-rules own.yml
eventually 'synod monitor alerts | grep FewNodes'
eventually 'synod monitor rules list | grep "ok .*SynodNodeDown"'
## varies: synod monitor alerts
## before: synod server --monitor-rules
stop_all
## background: synod server --monitor-rules
## after: synod server --monitor-rules
eventually 'synod monitor rules list | grep FewNodes'
## before: synod server --monitor-config
stop_all
## background: synod server --monitor-config
## after: synod server --monitor-config
eventually 'curl localhost:7070/api/v1/status/config | grep pods'
