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
up --nodes 1 -- --monitor-rules own.yml
eventually 'synod monitor alerts | grep FewNodes'
eventually 'synod monitor rules list | grep "ok .*SynodNodeDown"'
## varies: synod monitor alerts
## before: synod server
stop_all
mkdir rules
cp own.yml rules
## background: synod server
## after: synod server
eventually 'synod monitor rules list | grep FewNodes'
