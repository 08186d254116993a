//! `synod top`: a live view of the cluster, from the metrics of any node that responds. It needs no
//! quorum, and shows missing data as unknown.

use super::alerts::severity_rank;
use super::explain::fetch_diagnosis;
use super::query::{as_text, fetch_with_warnings, items, sparkline};
use super::{ConnectArgs, table, top_service};
use crate::CliResult;
use crate::terminal_mode::ModeGuard;
use clap::Args;
use rustix::termios::LocalModes;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io::{IsTerminal, Read, Write as _};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_diagnose::ClientPattern;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::{Receiver, channel};

/// Time span of a sparkline, in seconds.
const HISTORY_SECS: f64 = 60.0;
/// Query for the per-node metrics that are shown as raw values.
const GAUGES_QUERY: &str = "{__name__=~\"node_status|etcd_server_(is_leader|id|proposals_(committed|applied)_total)|\
    synod_(consensus_(term|role|peer_lag_entries)|peer_connected)|process_resident_memory_bytes|\
    etcd_debugging_mvcc_(watcher_total|current_revision)\",job=\"synod-etcd\"}";
const PUTS_QUERY: &str =
    "sum by (node) (rate(grpc_server_handled_total{grpc_method=\"Put\",grpc_code=\"OK\"}[10s]))";
const READS_QUERY: &str = "sum by (node) (rate(etcd_mvcc_range_total[10s]))";
const CPU_QUERY: &str = "sum by (node) (rate(process_cpu_seconds_total{job=\"synod-etcd\"}[10s]))";
/// Number of top request sources shown per node.
const TOP_CLIENTS: usize = 3;
const FSYNC_QUERY: &str = "histogram_quantile(0.99, sum by (node, le) \
    (rate(etcd_disk_wal_fsync_duration_seconds_bucket[30s])))";

/// Arguments of `synod top`.
#[derive(Args)]
pub struct TopArgs {
    /// Show the requests, errors, latency, CPU and memory of each instance of this service
    service: Option<String>,
    /// Print once and exit; implied by --output json
    #[arg(long)]
    once: bool,
    /// Refresh interval in seconds
    #[arg(long, default_value_t = 1.0, value_name = "SECONDS")]
    every: f64,
    #[command(flatten)]
    environment: crate::job::EnvironmentFlag,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl TopArgs {
    pub(crate) async fn run(mut self) -> CliResult {
        let job =
            self.service.as_deref().map(|name| crate::job::full_name(name, &self.environment));
        self.service = job.transpose()?;
        if !(0.1..=3_600.0).contains(&self.every) {
            return Err("--every must be between 0.1 and 3600 seconds".into());
        }
        if self.connect.is_json() {
            let json = match &self.service {
                Some(name) => json!(top_service::fetch(&self.connect, name, None).await?),
                None => ClusterMetrics::poll(&self.connect).await?.json(),
            };
            println!("{json}");
            return Ok(());
        }
        if self.once || !std::io::stdout().is_terminal() {
            print!("{}", self.frame().await?);
            return Ok(());
        }
        let mut interrupt = signal(SignalKind::interrupt()).map_err(|e| e.to_string())?;
        let mut terminate = signal(SignalKind::terminate()).map_err(|e| e.to_string())?;
        let _screen = ScreenGuard::open();
        let line_input = LocalModes::ICANON | LocalModes::ECHO;
        let _keys = ModeGuard::change(|mode| mode.local_modes.remove(line_input));
        let mut quit = watch_quit_key();
        let mut ticker = tokio::time::interval(Duration::from_secs_f64(self.every));
        loop {
            let poll = async {
                ticker.tick().await;
                self.frame().await
            };
            let frame = tokio::select! {
                frame = poll => frame,
                _ = interrupt.recv() => return Ok(()),
                _ = terminate.recv() => return Ok(()),
                Some(()) = quit.recv() => return Ok(()),
            };
            draw(&frame.unwrap_or_else(|error| format!("{error}\n")));
        }
    }

    /// Polls the cluster and renders one screen.
    async fn frame(&self) -> CliResult<String> {
        Ok(match &self.service {
            Some(name) => {
                top_service::render(&top_service::fetch(&self.connect, name, None).await?)
            }
            None => render_frame(&ClusterMetrics::poll(&self.connect).await?, table::width()),
        })
    }
}

/// Guard for the terminal's alternate screen.
struct ScreenGuard;

impl ScreenGuard {
    fn open() -> ScreenGuard {
        print!("\x1b[?1049h\x1b[?25l");
        ScreenGuard
    }
}

impl Drop for ScreenGuard {
    fn drop(&mut self) {
        print!("\x1b[?25h\x1b[?1049l");
        // The terminal may be gone.
        let _ = std::io::stdout().flush();
    }
}

/// Returns a channel that fires when the user types `q`. Its thread may block until exit.
fn watch_quit_key() -> Receiver<()> {
    let (sender, receiver) = channel(1);
    std::thread::spawn(move || {
        let mut keys = std::io::stdin().lock().bytes();
        if keys.any(|key| matches!(key, Ok(b'q' | b'Q'))) {
            let _ = sender.blocking_send(());
        }
    });
    receiver
}

/// Overwrites the screen line by line to avoid flicker.
fn draw(text: &str) {
    let mut out = String::from("\x1b[H");
    // An extra line would scroll the first off the screen.
    for line in text.lines().take(table::height()) {
        let _ = write!(out, "{line}\x1b[K\r\n");
    }
    out.push_str("\x1b[J");
    print!("{out}");
    let _ = std::io::stdout().flush();
}

/// One node's metrics.
#[derive(Default)]
struct NodeMetrics {
    up: Option<f64>,
    id: String,
    role: String,
    committed: Option<f64>,
    applied: Option<f64>,
    memory: Option<f64>,
    watches: Option<f64>,
    links: Vec<(String, bool)>,
    puts: Option<f64>,
    reads: Option<f64>,
    cpu: Option<f64>,
    fsync_p99: Option<f64>,
}

/// An alert, ordered most urgent first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Alert {
    severity_rank: u8,
    state: String,
    name: String,
    summary: String,
}

/// The result of one poll.
#[derive(Default)]
struct ClusterMetrics {
    cluster: String,
    nodes: BTreeMap<String, NodeMetrics>,
    leader: Option<String>,
    /// Replication lag in entries by member ID, as the leader reports it.
    lags: BTreeMap<String, f64>,
    term: f64,
    revision: f64,
    puts: Vec<f64>,
    reads: Vec<f64>,
    /// The busiest clients, as pairs of node name and request statistics.
    top_clients: Vec<(String, ClientPattern)>,
    alerts: Vec<Alert>,
    warnings: BTreeSet<String>,
}

impl ClusterMetrics {
    async fn poll(connect: &ConnectArgs) -> CliResult<ClusterMetrics> {
        let mut metrics = ClusterMetrics::default();
        let (now, puts, reads, cpu, sync, puts_past, reads_past, alerts, diagnosis) = tokio::try_join!(
            query_instant(connect, GAUGES_QUERY),
            query_instant(connect, PUTS_QUERY),
            query_instant(connect, READS_QUERY),
            query_instant(connect, CPU_QUERY),
            query_instant(connect, FSYNC_QUERY),
            query_history(connect, PUTS_QUERY),
            query_history(connect, READS_QUERY),
            fetch_with_warnings(connect, "/api/v1/alerts", &[]),
            async { Ok(fetch_diagnosis(connect, "/synod/diagnosis").await.unwrap_or_default()) },
        )?;
        for node in super::diagnosis::parse(&diagnosis).into_iter().flat_map(|found| found.nodes) {
            let patterns =
                node.signals.unwrap_or_default().top_requests.into_iter().take(TOP_CLIENTS);
            metrics.top_clients.extend(patterns.map(|pattern| (node.name.clone(), pattern)));
        }
        for (labels, value) in metrics.keep_warnings(now) {
            metrics.add_sample(&labels, value);
        }
        let mut fill = |found, field: fn(&mut NodeMetrics) -> &mut Option<f64>| {
            for (labels, value) in metrics.keep_warnings::<Vec<(Value, f64)>>(found) {
                let node = metrics.nodes.entry(as_text(&labels["node"]).to_owned()).or_default();
                *field(node) = Some(value).filter(|v| v.is_finite());
            }
        };
        fill(puts, |node| &mut node.puts);
        fill(reads, |node| &mut node.reads);
        fill(cpu, |node| &mut node.cpu);
        fill(sync, |node| &mut node.fsync_p99);
        metrics.puts = metrics.keep_warnings(puts_past);
        metrics.reads = metrics.keep_warnings(reads_past);
        let alerts = metrics.keep_warnings(alerts);
        for alert in items(&alerts["alerts"]) {
            let labels = &alert["labels"];
            let text = |value: &Value| as_text(value).to_owned();
            metrics.alerts.push(Alert {
                severity_rank: severity_rank(as_text(&labels["severity"])),
                state: text(&alert["state"]),
                name: text(&labels["alertname"]),
                summary: text(&alert["annotations"]["summary"]),
            });
        }
        metrics.alerts.sort();
        metrics.alerts.dedup();
        Ok(metrics)
    }

    /// Returns the number of entries that a node has not received or not applied.
    fn lag(&self, node: &NodeMetrics) -> Option<f64> {
        let unapplied = node.committed.zip(node.applied).map(|(c, a)| (c - a).max(0.0));
        let lag = self.lags.get(&node.id).copied();
        lag.map(|l| l + unapplied.unwrap_or(0.0)).or(unapplied)
    }

    /// Converts to JSON in base units. Missing values are null.
    fn json(&self) -> Value {
        let node_json = |(name, node): (&String, &NodeMetrics)| {
            let links: BTreeMap<&str, bool> =
                node.links.iter().map(|(to, is_up)| (&**to, *is_up)).collect();
            json!({
                "node": name,
                "up": node.up.map(|up| up == 1.0),
                "role": Some(&node.role).filter(|role| !role.is_empty()),
                "puts_per_second": node.puts,
                "reads_per_second": node.reads,
                "cpu_cores": node.cpu,
                "memory_bytes": node.memory,
                "behind_entries": self.lag(node),
                "sync_p99_seconds": node.fsync_p99,
                "watches": node.watches,
                "reaches": links,
            })
        };
        let alert = |Alert { state, name, summary, .. }: &Alert| json!({"state": state, "name": name, "summary": summary});
        json!({
            "cluster": self.cluster,
            "leader": self.leader,
            "term": self.term as u64,
            "revision": self.revision as u64,
            "nodes": self.nodes.iter().map(node_json).collect::<Vec<_>>(),
            "puts_per_second": self.puts.last(),
            "reads_per_second": self.reads.last(),
            "asks": self.top_clients.iter().map(|(node, pattern)| {
                let mut pattern = json!(pattern);
                pattern["node"] = node.as_str().into();
                pattern
            }).collect::<Vec<_>>(),
            "alerts": self.alerts.iter().map(alert).collect::<Vec<_>>(),
            "warnings": self.warnings,
        })
    }

    /// Records a response's warnings and returns its data.
    fn keep_warnings<T>(&mut self, (data, warnings): WithWarnings<T>) -> T {
        self.warnings.extend(warnings);
        data
    }

    fn add_sample(&mut self, labels: &Value, value: f64) {
        let name = as_text(&labels["node"]).to_owned();
        if name.is_empty() {
            return;
        }
        self.cluster = as_text(&labels["cluster"]).to_owned();
        let node = self.nodes.entry(name.clone()).or_default();
        match as_text(&labels["__name__"]) {
            "node_status" => node.up = Some(value),
            "etcd_server_is_leader" if value == 1.0 => self.leader = Some(name),
            "etcd_server_id" => node.id = as_text(&labels["server_id"]).to_owned(),
            "synod_consensus_peer_lag_entries" => {
                self.lags
                    .insert(as_text(&labels["peer"]).trim_start_matches('n').to_owned(), value);
            }
            "etcd_server_proposals_committed_total" => node.committed = Some(value),
            "etcd_server_proposals_applied_total" => node.applied = Some(value),
            "synod_consensus_term" => self.term = self.term.max(value),
            "synod_consensus_role" if value == 1.0 => {
                node.role = as_text(&labels["role"]).to_owned()
            }
            "synod_peer_connected" => {
                node.links.push((as_text(&labels["name"]).to_owned(), value == 1.0));
            }
            "process_resident_memory_bytes" => node.memory = Some(value),
            "etcd_debugging_mvcc_watcher_total" => node.watches = Some(value),
            "etcd_debugging_mvcc_current_revision" => self.revision = self.revision.max(value),
            _ => {}
        }
    }
}

/// A response and its warnings.
type WithWarnings<T> = (T, Vec<String>);

/// Runs an instant query and returns each series' labels and value.
async fn query_instant(
    connect: &ConnectArgs,
    query: &str,
) -> CliResult<WithWarnings<Vec<(Value, f64)>>> {
    let params = [("query", query.to_owned())];
    let (data, warnings) = fetch_with_warnings(connect, "/api/v1/query", &params).await?;
    let parse_sample =
        |s: &Value| Some((s["metric"].clone(), as_text(&s["value"][1]).parse().ok()?));
    Ok((items(&data["result"]).iter().filter_map(parse_sample).collect(), warnings))
}

/// Returns the sum across nodes for each second of the last minute.
async fn query_history(connect: &ConnectArgs, query: &str) -> CliResult<WithWarnings<Vec<f64>>> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let params = [
        ("query", format!("sum({query})")),
        ("start", (now - HISTORY_SECS).to_string()),
        ("end", now.to_string()),
        ("step", "1".to_owned()),
    ];
    let (data, warnings) = fetch_with_warnings(connect, "/api/v1/query_range", &params).await?;
    let values = items(&data["result"][0]["values"]);
    Ok((values.iter().filter_map(|v| as_text(&v[1]).parse().ok()).collect(), warnings))
}

/// Column titles and widths. Numbers are right-aligned.
const COLUMNS: [(&str, usize); 10] = [
    ("node", 10),
    ("role", 12),
    ("puts/s", 9),
    ("reads/s", 9),
    ("cpu", 7),
    ("memory", 9),
    ("behind", 8),
    ("sync p99", 9),
    ("watches", 8),
    (" reaches", 8),
];
/// Indexes of the left-aligned text columns.
const TEXT_COLUMNS: [usize; 3] = [0, 1, 9];

/// Renders a frame at most `width` columns wide. Content is wrapped or dropped whole, because a
/// truncated number would be misleading.
fn render_frame(metrics: &ClusterMetrics, width: usize) -> String {
    let up_count = metrics.nodes.values().filter(|n| n.up == Some(1.0)).count();
    let leader =
        metrics.leader.as_deref().map_or("no leader".to_owned(), |l| format!("leader {l}"));
    let title = format!(
        "cluster {}: {up_count} of {} nodes up, {leader}, term {}, revision {}",
        metrics.cluster,
        metrics.nodes.len(),
        metrics.term,
        metrics.revision
    );
    let mut lines = table::wrap(&title, width, 2);
    lines.push(String::new());
    lines.push(format_row(&COLUMNS.map(|(title, _)| title.to_owned()), width));
    for (name, node) in &metrics.nodes {
        let cells = node_cells(name, node, metrics.lag(node));
        let row = format_row(&cells, width);
        let unreachable_peers: Vec<&str> =
            node.links.iter().filter(|(_, is_up)| !is_up).map(|(to, _)| to.as_str()).collect();
        let is_truncated = !unreachable_peers.is_empty() && !row.ends_with(&*cells[9]);
        lines.push(row);
        if is_truncated {
            lines.extend(table::wrap(
                &format!("{name} cannot reach {}", unreachable_peers.join(", ")),
                width,
                2,
            ));
        }
    }
    lines.push(String::new());
    for (name, values) in [("puts", &metrics.puts), ("reads", &metrics.reads)] {
        let peak = values.iter().copied().fold(0.0, f64::max);
        let last = values.last().map_or("?".to_owned(), |v| format!("{v:.0}"));
        let graph_width = width.saturating_sub(30).clamp(10, values.len().max(10));
        let visible = &values[values.len().saturating_sub(graph_width)..];
        lines.push(format!("{name:<6} {} {last}/s", sparkline(visible, 0.0, peak)));
    }
    for (node, pattern) in &metrics.top_clients {
        let ClientPattern { client, call, keys, rate, .. } = pattern;
        lines.push(format!("{node:<10} {client}: {rate:.0}/s {call} {keys}").trim_end().to_owned());
    }
    lines.push(String::new());
    if metrics.alerts.is_empty() {
        lines.push("no alert is pending or firing".into());
    }
    for Alert { state, name, summary, .. } in &metrics.alerts {
        lines.extend(table::wrap(&format!("{state:<8} {name}: {summary}"), width, 9));
    }
    lines.extend(metrics.warnings.iter().flat_map(|warning| table::wrap(warning, width, 2)));
    // Replace control characters, so that untrusted names cannot control the terminal.
    let sanitize = |c: char| if c.is_control() { '?' } else { c };
    let truncate = |line: String| line.chars().take(width).map(sanitize).collect::<String>() + "\n";
    lines.into_iter().map(truncate).collect()
}

/// Formats as many of a row's cells as fit.
fn format_row(cells: &[String; COLUMNS.len()], width: usize) -> String {
    let mut line = String::new();
    for (i, (cell, (_, wide))) in cells.iter().zip(COLUMNS).enumerate() {
        let gap = if i == 0 { "" } else { " " };
        let cell = if TEXT_COLUMNS.contains(&i) {
            format!("{gap}{cell:<wide$}")
        } else {
            format!("{gap}{cell:>wide$}")
        };
        if (line.clone() + &cell).trim_end().chars().count() > width {
            break;
        }
        line += &cell;
    }
    line.trim_end().to_owned()
}

fn node_cells(name: &str, node: &NodeMetrics, lag: Option<f64>) -> [String; COLUMNS.len()] {
    let show = |v: Option<f64>, how: fn(f64) -> String| v.map_or("?".to_owned(), how);
    let format_integer = |v: f64| format!("{v:.0}");
    let role = match node.up {
        Some(1.0) => node.role.as_str(),
        Some(_) => "DOWN",
        None => "?",
    };
    let links: Vec<String> = node
        .links
        .iter()
        .map(|(to, is_up)| if *is_up { to.clone() } else { format!("not {to}") })
        .collect();
    [
        name.to_owned(),
        role.to_owned(),
        show(node.puts, format_integer),
        show(node.reads, format_integer),
        show(node.cpu, |v| format!("{:.1} %", v * 100.0)),
        show(node.memory, |v| format!("{:.0} MiB", v / f64::from(1 << 20))),
        show(lag, format_integer),
        show(node.fsync_p99, |v| format!("{:.1} ms", v * 1e3)),
        show(node.watches, format_integer),
        format!(" {}", links.join(" ")),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_shows_node_states_and_fits_the_width() {
        let mut metrics = ClusterMetrics::default();
        let mut take = |node: &str, name: &str, extra_label: (&str, &str), value: f64| {
            let mut labels = json!({"__name__": name, "node": node, "cluster": "c1"});
            labels[extra_label.0] = json!(extra_label.1);
            metrics.add_sample(&labels, value);
        };
        take("n1", "node_status", ("", ""), 1.0);
        take("n1", "etcd_server_is_leader", ("", ""), 1.0);
        take("n1", "synod_consensus_role", ("role", "leader"), 1.0);
        take("n1", "synod_consensus_role", ("role", "follower"), 0.0);
        take("n1", "etcd_server_proposals_committed_total", ("", ""), 120.0);
        take("n1", "etcd_server_proposals_applied_total", ("", ""), 118.0);
        take("n1", "synod_peer_connected", ("name", "n2"), 0.0);
        take("n2", "node_status", ("", ""), 0.0);
        metrics.puts = vec![1.0, 2.0, 4.0];
        metrics.alerts = vec![Alert {
            severity_rank: 0,
            state: "firing".into(),
            name: "NodeDown".into(),
            summary: "n2 is \x1bgone".into(),
        }];
        metrics.warnings.insert("node n2 did not answer".into());
        let request =
            json!({"client": "10.0.0.7", "call": "KV/Range", "keys": "/jobs/", "rate": 41.7});
        metrics.top_clients = vec![("n1".into(), serde_json::from_value(request).unwrap())];
        let text = render_frame(&metrics, 120);
        assert!(text.contains("cluster c1: 1 of 2 nodes up, leader n1"), "{text}");
        let line = |name: &str| text.lines().find(|l| l.starts_with(name)).unwrap();
        assert!(line("n1").contains("leader") && line("n1").ends_with("not n2"), "{text}");
        assert!(line("n1").split_whitespace().any(|w| w == "2"), "two behind: {text}");
        assert!(line("n2").contains("DOWN") && line("n2").contains('?'), "{text}");
        assert!(line("puts").contains("▃▅█ 4/s"), "{text}");
        assert!(text.contains("firing   NodeDown: n2 is ?gone"), "{text}");
        assert!(text.contains("\nn1         10.0.0.7: 42/s KV/Range /jobs/\n"), "{text}");
        assert!(text.ends_with("node n2 did not answer\n"), "{text}");
        let json = metrics.json();
        assert_eq!((&json["leader"], &json["puts_per_second"]), (&json!("n1"), &json!(4.0)));
        let n1 = &json["nodes"][0];
        let n2 = &json["nodes"][1];
        assert_eq!((&n1["role"], &n1["behind_entries"]), (&json!("leader"), &json!(2.0)));
        assert_eq!((&n1["up"], &n1["reaches"]), (&json!(true), &json!({"n2": false})));
        let unseen = [&n2["role"], &n2["memory_bytes"], &n2["behind_entries"]];
        assert_eq!((&n2["up"], unseen), (&json!(false), [&Value::Null; 3]));
        assert_eq!(json["alerts"][0]["name"], "NodeDown");
        assert_eq!(json["warnings"], json!(["node n2 did not answer"]));
        assert!(render_frame(&metrics, 40).lines().all(|l| l.chars().count() <= 40));
        // Numbers are shown in full or omitted, never truncated.
        (metrics.cluster, metrics.revision) = ("b31e5b4372037162".into(), 1_000_016_971.0);
        metrics.nodes.values_mut().for_each(|node| node.watches = Some(1_234.0));
        let narrow = render_frame(&metrics, 80);
        assert!(narrow.contains(" 1000016971\n"), "{narrow}");
        let row = narrow.lines().find(|l| l.starts_with("n1 ")).unwrap();
        assert!(!row.contains("123"), "{row}");
        assert!(narrow.contains("\nn1 cannot reach n2\n"), "{narrow}");
        assert!(narrow.contains("sync p99\n") && !narrow.contains("watches"), "{narrow}");
    }
}
