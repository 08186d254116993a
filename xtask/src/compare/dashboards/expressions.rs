//! Queries in the style of public dashboards: panels for hosts, containers and services, with
//! dashboard variables in their selectors.

/// Typical values of the variables `$job`, `$instance`, `$namespace` and `$pod`.
const CHOICES: [(&str, [&str; 4]); 4] = [
    ("all, as .+", [".+", ".+", ".+", ".+"]),
    ("all, as .*", [".*", ".*", ".*", ".*"]),
    (
        "several",
        [
            "(node|app)",
            "10.0.0.1:9100|10.0.0.2:9100|10.0.0.3:9100|10.0.0.7:8080",
            "shop|bank|mail",
            "(shop-1|shop-2|shop-3|bank-4|mail-5)",
        ],
    ),
    ("one", ["node|app", "10\\\\.0\\\\.0\\\\.7:.*", "shop", "shop-1.*"]),
];

/// Returns all expressions.
pub fn all() -> Vec<String> {
    let filled = |(_, [job, instance, namespace, pod]): &(&str, [&str; 4])| {
        let fill = |panel: &&str| {
            let panel = panel.replace("$job", job).replace("$instance", instance);
            panel.replace("$namespace", namespace).replace("$pod", pod)
        };
        PANELS.iter().map(fill).collect::<Vec<String>>()
    };
    PLAIN.iter().map(|query| (*query).to_owned()).chain(CHOICES.iter().flat_map(filled)).collect()
}

/// With no variable selected.
const PLAIN: [&str; 6] = [
    "vector(1)",
    "up{instance=\"10.0.0.1:8080\"}",
    "sum(up)",
    "sum(rate(http_requests_total[5m])) by (code)",
    "sum by (instance) (node_load1)",
    "sum(rate(node_cpu_seconds_total{mode=\"idle\"}[5m]))",
];

const PANELS: [&str; 56] = [
    // Machines.
    r#"100 - avg by (instance) (rate(node_cpu_seconds_total{job=~"$job",instance=~"$instance",mode="idle"}[5m])) * 100"#,
    r#"sum by (mode) (irate(node_cpu_seconds_total{job=~"$job",instance=~"$instance",mode!="idle"}[5m]))"#,
    r#"sum by (instance) (rate(node_cpu_seconds_total{instance=~"$instance",mode=~"user|system|iowait"}[5m]))"#,
    r#"avg(irate(node_cpu_seconds_total{job=~"$job",instance=~"$instance",mode=~"i.*"}[5m])) by (mode)"#,
    r#"count(count by (cpu) (node_cpu_seconds_total{job=~"$job",instance=~"$instance"}))"#,
    r#"node_load1{job=~"$job",instance=~"$instance"}"#,
    r#"node_load5{instance=~"$instance",job=~"$job"} / on (instance) count by (instance) (node_cpu_seconds_total{mode="idle"})"#,
    r#"max(node_load15{job=~"$job",instance=~"$instance"})"#,
    r#"node_memory_MemTotal_bytes{instance=~"$instance"} - node_memory_MemAvailable_bytes{instance=~"$instance"}"#,
    r#"(1 - node_memory_MemAvailable_bytes{job=~"$job",instance=~"$instance"} / node_memory_MemTotal_bytes{job=~"$job",instance=~"$instance"}) * 100"#,
    r#"sum(node_memory_Cached_bytes{job=~"$job",instance=~"$instance"})"#,
    r#"node_memory_Buffers_bytes{instance=~"$instance"} + node_memory_Cached_bytes{instance=~"$instance"}"#,
    r#"node_filesystem_avail_bytes{job=~"$job",instance=~"$instance",fstype!~"tmpfs|overlay"} / node_filesystem_size_bytes{job=~"$job",instance=~"$instance",fstype!~"tmpfs|overlay"}"#,
    r#"min by (mountpoint) (node_filesystem_avail_bytes{instance=~"$instance",mountpoint=~"/|/data.*",fstype=~"ext4|xfs"})"#,
    r#"topk(5, 1 - node_filesystem_avail_bytes{instance=~"$instance",device!~"rootfs"} / node_filesystem_size_bytes{instance=~"$instance",device!~"rootfs"})"#,
    r#"predict_linear(node_filesystem_avail_bytes{job=~"$job",instance=~"$instance",mountpoint="/"}[30m], 14400)"#,
    r#"rate(node_network_receive_bytes_total{job=~"$job",instance=~"$instance",device!~"lo|veth.*"}[5m]) * 8"#,
    r#"sum by (device) (rate(node_network_transmit_bytes_total{instance=~"$instance",device=~"eth.*|en.*"}[5m]))"#,
    r#"sum(rate(node_network_receive_bytes_total{instance=~"$instance",device=~".+"}[5m])) by (instance)"#,
    r#"irate(node_network_transmit_bytes_total{instance=~"$instance",device!="lo"}[5m])"#,
    // Containers.
    r#"sum(rate(container_cpu_usage_seconds_total{namespace=~"$namespace",pod=~"$pod",container!=""}[5m])) by (pod)"#,
    r#"sum by (namespace) (rate(container_cpu_usage_seconds_total{namespace=~"$namespace",container!="",image!=""}[5m]))"#,
    r#"topk(10, sum by (pod, namespace) (rate(container_cpu_usage_seconds_total{namespace=~"$namespace",pod=~"$pod",container=~".+"}[5m])))"#,
    r#"sum(container_memory_working_set_bytes{namespace=~"$namespace",pod=~"$pod",container!="",container!="POD"}) by (container)"#,
    r#"sum by (pod) (container_memory_working_set_bytes{namespace=~"$namespace",pod=~"$pod",image!=""}) / sum by (pod) (kube_pod_container_resource_limits{namespace=~"$namespace",pod=~"$pod",resource="memory"})"#,
    r#"max by (namespace) (container_memory_working_set_bytes{namespace=~"$namespace",container=~"main|side.*"})"#,
    r#"sum(rate(container_network_receive_bytes_total{namespace=~"$namespace",pod=~"$pod"}[5m])) by (namespace)"#,
    r#"sum by (pod) (irate(container_network_transmit_bytes_total{namespace=~"$namespace",pod=~"$pod",interface="eth0"}[5m]))"#,
    r#"sum(kube_pod_status_phase{namespace=~"$namespace",phase=~"Pending|Failed|Unknown"}) by (phase)"#,
    r#"count(kube_pod_status_phase{namespace=~"$namespace",pod=~"$pod",phase="Running"} == 1)"#,
    r#"sum by (namespace) (kube_pod_status_phase{phase="Running",namespace=~"$namespace"})"#,
    r#"sum(kube_pod_container_resource_requests{namespace=~"$namespace",pod=~"$pod",resource="cpu"}) by (namespace)"#,
    r#"sum by (resource) (kube_pod_container_resource_limits{namespace=~"$namespace",pod=~"$pod",node=~".+"})"#,
    r#"increase(kube_pod_container_status_restarts_total{namespace=~"$namespace",pod=~"$pod"}[30m]) > 0"#,
    r#"count by (node) (kube_pod_info{namespace=~"$namespace",pod=~"$pod",node!=""})"#,
    r#"sum(rate(container_cpu_usage_seconds_total{namespace=~"$namespace"}[5m]) * on (namespace, pod) group_left (node) kube_pod_info{namespace=~"$namespace"}) by (node)"#,
    // Services.
    r#"sum(rate(http_requests_total{job=~"$job",instance=~"$instance"}[5m]))"#,
    r#"sum by (code) (rate(http_requests_total{job=~"$job",instance=~"$instance",code=~"5.."}[5m]))"#,
    r#"sum(rate(http_requests_total{job=~"$job",code=~"5.*"}[5m])) / sum(rate(http_requests_total{job=~"$job"}[5m])) * 100"#,
    r#"sum by (handler) (rate(http_requests_total{job=~"$job",instance=~"$instance",handler!~"/health|/metrics",method=~"GET|POST"}[5m]))"#,
    r#"topk(5, sum by (handler) (increase(http_requests_total{job=~"$job",handler=~"/api/.+",code!~"2.."}[15m])))"#,
    r#"sum(irate(http_requests_total{instance=~"$instance",method="GET",code="200"}[5m])) by (instance)"#,
    r#"histogram_quantile(0.99, sum by (le) (rate(http_request_duration_seconds_bucket{job=~"$job",instance=~"$instance"}[5m])))"#,
    r#"histogram_quantile(0.95, sum by (le, handler) (rate(http_request_duration_seconds_bucket{job=~"$job",handler=~"/api/(1|2|3)"}[5m])))"#,
    r#"histogram_quantile(0.5, sum(rate(http_request_duration_seconds_bucket{instance=~"$instance",handler!="/metrics"}[5m])) by (le, instance))"#,
    r#"sum(rate(http_request_duration_seconds_sum{job=~"$job",instance=~"$instance"}[5m])) / sum(rate(http_request_duration_seconds_count{job=~"$job",instance=~"$instance"}[5m]))"#,
    r#"sum(rate(http_request_duration_seconds_bucket{job=~"$job",le="0.25"}[5m])) by (job) / sum(rate(http_request_duration_seconds_count{job=~"$job"}[5m])) by (job)"#,
    r#"avg_over_time(process_open_fds{job=~"$job",instance=~"$instance"}[10m])"#,
    r#"max by (job) (process_open_fds{job=~"$job",instance=~"$instance"})"#,
    r#"rate(process_cpu_seconds_total{job=~"$job",instance=~"$instance"}[5m])"#,
    r#"process_resident_memory_bytes{job=~"$job",instance=~"$instance"}"#,
    r#"time() - process_start_time_seconds{job=~"$job",instance=~"$instance"}"#,
    r#"sum(up{job=~"$job",instance=~"$instance"})"#,
    r#"count(up{job=~"$job"} == 0) or vector(0)"#,
    // The queries that fill a dashboard's variables.
    r#"count by (instance) ({__name__=~"node_load.*",job=~"$job",instance=~"$instance"})"#,
    r#"group by (namespace) (kube_pod_info{namespace=~"$namespace",pod=~".+",node=~".+"})"#,
];
