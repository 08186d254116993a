needs jq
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
