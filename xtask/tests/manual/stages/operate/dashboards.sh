needs jq
up
jq -n '{panels: ([range(11) | {type: "stat", targets: [{expr: "up"}]}] + [
  {type: "alertlist", title: "Alerts"},
  {type: "table", datasource: {type: "grafana-opensearch-datasource"}},
  {type: "table", datasource: {type: "jaeger"}}
])}' >apm-dashboard.json
