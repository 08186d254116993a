needs jq
up --jobs
takes_jobs 3
synod deploy web --application shop --command sh -c 'exec python3 -m http.server $PORT'
jq -n '{panels: ([range(11) | {type: "stat", targets: [{expr: "up"}]}] + [
  {type: "alertlist", title: "Alerts"},
  {type: "table", datasource: {type: "grafana-opensearch-datasource"}},
  {type: "table", datasource: {type: "jaeger"}}
])}' >apm-dashboard.json
## before: synod top
# A rate needs two reports of the balancer.
eventually "curl 127.0.0.1:8080/shop-web/"
command curl -so /dev/null 127.0.0.1:8080/shop-web/missing
query='sum by (task) (rate(synod_service_requests_total{service="shop-web", task!=""}[1m])) > 0'
eventually "curl 127.0.0.1:8080/shop-web/ && synod monitor query '$query' | grep '0@n[1-3]'"
eventually "curl 127.0.0.1:8080/shop-web/ && synod top shop/web --once | grep '^cpu'"
## after: sum by (code_class)
# Every query of the page's table is valid, and all but two find something here.
grep -oP '^\| [^`]* \| `\K(?=\S*.*synod_)[^`]*(?=` \|$)' "$PAGE" >queries
test "$(wc -l <queries)" = 7
while read -r query; do synod monitor query "$query" </dev/null; done <queries
for query in 1 3 4 5 7; do synod monitor query "$(sed -n ${query}p queries)" | grep -E 'shop-web|node='; done
## sample: dashboards: [
