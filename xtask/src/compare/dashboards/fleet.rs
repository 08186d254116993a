//! The series that the dashboards query: hosts, containers and a service.

use std::collections::BTreeMap;

/// Sorted by name, as remote write requires.
pub type Labels = BTreeMap<String, String>;

/// A label's name and its values.
type Dimensions<'a> = &'a [(&'a str, Vec<String>)];

/// Returns all series.
pub fn series() -> Vec<Labels> {
    let mut series = Vec::new();
    let hosts = |port: u16, count: usize| -> Vec<String> {
        (1..=count).map(|n| format!("10.0.0.{n}:{port}")).collect()
    };
    let texts = |texts: &[&str]| -> Vec<String> { texts.iter().map(|t| (*t).to_owned()).collect() };
    let numbered = |name: &str, count: usize| -> Vec<String> {
        (0..count).map(|n| format!("{name}{n}")).collect()
    };
    let node = ("job", texts(&["node"]));
    let host = ("instance", hosts(9100, 60));
    let modes = ["idle", "user", "system", "iowait", "irq", "nice", "softirq", "steal"];
    let cpu = [node.clone(), host.clone(), ("cpu", numbered("", 8)), ("mode", texts(&modes))];
    add(&mut series, &["node_cpu_seconds_total"], &cpu);
    let simple_metrics = [
        "node_load1",
        "node_load5",
        "node_load15",
        "node_memory_MemTotal_bytes",
        "node_memory_MemAvailable_bytes",
        "node_memory_Cached_bytes",
        "node_memory_Buffers_bytes",
    ];
    add(&mut series, &simple_metrics, &[node.clone(), host.clone()]);
    let mounts = [
        [("device", "/dev/sda1"), ("fstype", "ext4"), ("mountpoint", "/")],
        [("device", "/dev/sdb1"), ("fstype", "xfs"), ("mountpoint", "/data")],
        [("device", "tmpfs"), ("fstype", "tmpfs"), ("mountpoint", "/run")],
    ];
    for mount in mounts {
        let mut dimensions = vec![node.clone(), host.clone()];
        dimensions.extend(mount.map(|(name, value)| (name, texts(&[value]))));
        add(
            &mut series,
            &["node_filesystem_avail_bytes", "node_filesystem_size_bytes"],
            &dimensions,
        );
    }
    let devices = texts(&["lo", "eth0", "eth1", "veth0"]);
    let network = ["node_network_receive_bytes_total", "node_network_transmit_bytes_total"];
    add(&mut series, &network, &[node, host, ("device", devices)]);
    for (n, namespace) in ["shop", "bank", "mail", "batch", "monitoring"].iter().enumerate() {
        containers(&mut series, namespace, 40 + 40 * n);
    }
    let app = ("job", texts(&["app"]));
    let host = ("instance", hosts(8080, 20));
    let mut handlers = numbered("/api/", 10);
    handlers.extend(texts(&["/health", "/metrics"]));
    let method = texts(&["GET", "POST", "PUT"]);
    let code = texts(&["200", "204", "404", "500", "503"]);
    let handler = ("handler", handlers);
    let requests = [app.clone(), host.clone(), handler.clone(), ("method", method), ("code", code)];
    add(&mut series, &["http_requests_total"], &requests);
    let bounds =
        texts(&["0.005", "0.01", "0.025", "0.05", "0.1", "0.25", "0.5", "1", "2.5", "+Inf"]);
    let latency_labels = [app.clone(), host.clone(), handler.clone(), ("le", bounds)];
    add(&mut series, &["http_request_duration_seconds_bucket"], &latency_labels);
    let sums = ["http_request_duration_seconds_sum", "http_request_duration_seconds_count"];
    add(&mut series, &sums, &[app.clone(), host.clone(), handler]);
    let process = [
        "up",
        "process_open_fds",
        "process_cpu_seconds_total",
        "process_resident_memory_bytes",
        "process_start_time_seconds",
    ];
    add(&mut series, &process, &[app, host]);
    series
}

/// The pods of a namespace, with two containers each.
fn containers(series: &mut Vec<Labels>, namespace: &str, pods: usize) {
    let single = |name: &'static str, value: String| (name, vec![value]);
    for pod in 0..pods {
        let space = single("namespace", namespace.into());
        let name = single("pod", format!("{namespace}-{pod}"));
        let node = single("node", format!("node-{}", pod % 60));
        let texts = |texts: &[&str]| texts.iter().map(|t| (*t).to_owned()).collect();
        let image = single("image", format!("registry.example/{namespace}:1"));
        let container = ("container", texts(&["main", "sidecar", "POD"]));
        let used = ["container_cpu_usage_seconds_total", "container_memory_working_set_bytes"];
        add(series, &used, &[space.clone(), name.clone(), container, image]);
        let network =
            ["container_network_receive_bytes_total", "container_network_transmit_bytes_total"];
        add(series, &network, &[space.clone(), name.clone(), single("interface", "eth0".into())]);
        let phases = ("phase", texts(&["Pending", "Running", "Succeeded", "Failed", "Unknown"]));
        add(series, &["kube_pod_status_phase"], &[space.clone(), name.clone(), phases]);
        add(series, &["kube_pod_info"], &[space.clone(), name.clone(), node.clone()]);
        let container = ("container", texts(&["main", "sidecar"]));
        let resource = ("resource", texts(&["cpu", "memory"]));
        let bounds = ["kube_pod_container_resource_requests", "kube_pod_container_resource_limits"];
        let dimensions = [space.clone(), name.clone(), node, container.clone(), resource];
        add(series, &bounds, &dimensions);
        add(series, &["kube_pod_container_status_restarts_total"], &[space, name, container]);
    }
}

/// Creates one series for each metric name and combination of label values.
fn add(series: &mut Vec<Labels>, names: &[&str], dimensions: Dimensions<'_>) {
    let mut label_sets = vec![Labels::default()];
    for (name, values) in dimensions {
        let expand =
            |labels: &Labels| values.iter().map(|v| with(labels, name, v)).collect::<Vec<_>>();
        label_sets = label_sets.iter().flat_map(expand).collect();
    }
    for name in names {
        series.extend(label_sets.iter().map(|labels| with(labels, "__name__", name)));
    }
}

fn with(labels: &Labels, name: &str, value: &str) -> Labels {
    let mut labels = labels.clone();
    labels.insert(name.into(), value.into());
    labels
}
